//! `fpagent op`: shows and cancels operations.

use proto::v1::{CancelOperationRequest, GetOperationRequest};

use crate::{args::watch::OperationCommand, context::Context, views::operation::OperationView};
use client::{ask, change, failure::Failure};

pub(crate) async fn run(context: &Context, command: OperationCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        OperationCommand::Ls => {
            let listed =
                reach.call(async |attempt| attempt.list_operations::<OperationView>().await);
            context.list(&listed.await?)
        }
        OperationCommand::Show { operation } => {
            let request = GetOperationRequest { operation };
            let shown = ask!(reach, operations.get_operation, request.clone())?;
            context.show(&OperationView::from(shown))
        }
        OperationCommand::Cancel { operation, change } => {
            let request = CancelOperationRequest {
                operation,
                request_id: change.id(),
            };
            let cancelled = change!(reach, operations.cancel_operation, request)?;
            context.one(OperationView::from(cancelled))
        }
    }
}
