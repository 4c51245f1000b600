//! `fpagent status`: shows the state of the node and of the cluster.

use proto::v1::GetStatusRequest;

use crate::{context::Context, views::cluster::StatusView};
use client::failure::Failure;

pub(crate) async fn status(context: &Context) -> Result<(), Failure> {
    let reach = context.reach()?;
    let answer = reach.call(async |attempt| {
        attempt
            .cluster()
            .get_status(attempt.request(GetStatusRequest {}))
            .await
    });
    let status = StatusView::from(answer.await?);
    if !context.for_people() {
        return context.data(&status);
    }
    context.lines(&status.lines())
}
