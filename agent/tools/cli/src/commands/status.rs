//! `fpagent status`: shows the state of the node and of the cluster.

use proto::v1::GetStatusRequest;

use crate::{context::Context, views::cluster::StatusView};
use client::{ask, failure::Failure};

pub(crate) async fn status(context: &Context) -> Result<(), Failure> {
    let reach = context.reach()?;
    let answer = ask!(reach, cluster.get_status, GetStatusRequest {})?;
    let status = StatusView::from(answer);
    if !context.for_people() {
        return context.data(&status);
    }
    context.lines(&status.lines())
}
