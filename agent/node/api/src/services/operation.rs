//! Operations: lists, shows and cancels them.

use std::sync::Arc;

use domain::{CancelOperation, Operation, OperationState, Response as Outcome, State, names};
use proto::{
    peer::ObserveRequest,
    rpc::Answers,
    v1::{
        self, CancelOperationRequest, GetOperationRequest, ListOperationsRequest,
        ListOperationsResponse, operation_service_server::OperationService,
    },
};
use tonic::{Request, Status};
use trust::audit;

use super::vm::observe::Observer;
use crate::{
    calls::{
        call::{asked, request_key, unexpected},
        cluster_access::ClusterAccess,
        lists::in_parts,
    },
    convert,
    errors::ApiError,
    parts::from_node,
};

from_node! {
    /// Implements `OperationService`.
    OperationApi {
        cluster: ClusterAccess,
        observer: Observer,
    }
}

impl OperationApi {
    /// Adds what only the nodes know of an operation: its phases, and its current downloads.
    async fn add_progress(
        &self,
        state: &State,
        operation: &Operation,
        message: &mut v1::Operation,
    ) {
        let request = ObserveRequest {
            // Name one VM: an empty list would ask for all.
            vms: vec![operation.id.child(operation.count).to_string()],
            operation: message.id.clone(),
        };

        // All nodes are asked: the state does not say where deleted children ran, or where a moved VM came from.
        for answer in self
            .observer
            .ask_nodes(state.nodes.keys().copied().collect(), request)
            .await
        {
            message.phases.extend(answer.phases);
            if operation.state == OperationState::Open {
                let transfers = answer
                    .transfers
                    .into_iter()
                    .filter(|observed| observed.snapshot == message.snapshot);
                message
                    .transfers
                    .extend(transfers.filter_map(|observed| observed.transfer));
            }
        }
    }
}

impl OperationService for OperationApi {
    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Answers<ListOperationsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let visible = state.operations.values();
        let mut visible: Vec<_> = visible
            .filter(|operation| operation.is_seen_by(&by))
            .cloned()
            .collect();
        // Ids are sorted by time: the newest operation comes first.
        visible.reverse();
        Ok(in_parts(
            visible,
            move |operation: &Arc<_>| Some(convert::operation(&state, &by, operation)),
            |operations| ListOperationsResponse { operations },
        ))
    }

    async fn get_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<v1::Operation, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().operation;
        audit::about(|| format!("operation {name}"));
        let state = self.cluster.read(deadline).await?;
        let operation = names::operation(&state, &by, &name).map_err(ApiError::from)?;
        let mut message = convert::operation(&state, &by, operation);
        self.add_progress(&state, operation, &mut message).await;
        Ok(message)
    }

    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Result<v1::Operation, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = CancelOperation {
            operation: request.operation,
        }
        .into();
        let id = match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Operation(id) => id,
            other => return Err(unexpected(other).into()),
        };
        let state = self.cluster.state();
        let operation = names::operation(&state, &by, &id.to_string()).map_err(ApiError::from)?;
        Ok(convert::operation(&state, &by, operation))
    }
}
