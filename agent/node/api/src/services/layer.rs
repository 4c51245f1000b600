//! Application layers: implements `LayerService`.

use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Arc};

use client::failure::chain;
use common::blocking::blocking;
use domain::{Actor, Phase, Power, Response as Outcome, SetLayers, VmId, names};
use futures::{StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{
        ReadLayerIndexRequest, ReadLayerIndexResponse, SetLayersRequest, Vm,
        layer_service_server::LayerService,
    },
};
use storage::{Storage, blobs::hex};
use tokio::time::Instant;
use tonic::{Request, Status};
use trust::audit;
use vms::Vms;

use super::vm::observe::Observer;
use crate::{
    calls::{
        call::{asked, request_key, unexpected},
        cluster_access::{ClusterAccess, node_of},
        steps::{self, Ending, OpenStep, Steps},
    },
    convert::attach,
    errors::ApiError,
    parts::from_node,
};

/// Bytes of an index in one message.
const CHUNK: u64 = 256 << 10;

from_node! {
    /// Implements `LayerService`.
    LayerApi {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        observer: Observer,
        steps: Steps,
    }
}

impl LayerApi {
    /// Other layers change the guest's files. Without a step, `diff` and `bisect` would blame the next command.
    async fn begin_step(
        &self,
        by: &Actor,
        request: &SetLayersRequest,
    ) -> Result<Option<OpenStep>, ApiError> {
        let found = names::vm(&self.cluster.state(), by, &request.vm)
            .ok()
            .cloned();
        let Some(vm) =
            found.filter(|vm| vm.phase == Phase::Running && vm.ownership.is_ruled_by(by))
        else {
            return Ok(None);
        };

        let mounts = request
            .layers
            .iter()
            .map(|mount| format!(" {}={}", mount.path, mount.layers.join(",")));
        let command = format!("(layers){}", String::from_iter(mounts));
        self.steps.begin(vm.id, steps::new_id(), || command).await
    }
}

impl LayerService for LayerApi {
    async fn set_layers(&self, request: Request<SetLayersRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);

        let is_repeated = self.cluster.known_outcome(&by, &key).is_some();
        let step = if is_repeated {
            None
        } else {
            self.begin_step(&by, &request).await?
        };

        let command = SetLayers {
            vm: request.vm,
            to: attach::mounts(&request.layers),
        }
        .into();
        let changed = self.cluster.change(&by, key, command, deadline).await;
        let mounted = match changed {
            Ok(Outcome::Vm(id)) => Ok(wait_for_layers(&self.cluster, id, deadline)
                .await
                .map(|_| id)),
            Ok(other) => Err(unexpected(other)),
            Err(error) => Err(error),
        };
        if let Some(step) = step {
            step.end(if mounted.is_ok() {
                Ending::Exited(None)
            } else {
                Ending::Withdrawn
            })
            .await;
        }

        let id = mounted??;
        Ok(self.observer.vm_message(&by, id).await?)
    }

    async fn read_layer_index(
        &self,
        request: Request<ReadLayerIndexRequest>,
    ) -> Result<Answers<ReadLayerIndexResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().layer;
        audit::about(|| format!("layer {name}"));
        let state = self.cluster.read(deadline).await?;
        let layer = names::layer(&state, &by, &name).map_err(ApiError::from)?;
        let fetched = self.storage.fetch_image(layer.id).await;
        fetched.map_err(|error| ApiError::WorkFailed(chain(&error)))?;

        let disk = layer.disk.as_ref().ok_or_else(|| no_index(&name))?;
        let hash = hex(&disk.blob.sha256);
        let file = Arc::new(File::open(self.vms.engine().layout.image(&hash)).map_err(unreadable)?);
        let index = guest::layers::find_index(&file)
            .map_err(unreadable)?
            .ok_or_else(|| no_index(&name))?;

        let end = index.end;
        let chunks = stream::iter(index.step_by(CHUNK as usize)).then(move |at| {
            let file = Arc::clone(&file);
            blocking(move || {
                let mut chunk = vec![0; CHUNK.min(end - at) as usize];
                file.read_exact_at(&mut chunk, at)?;
                Ok(ReadLayerIndexResponse {
                    chunk: chunk.into(),
                })
            })
        });
        Ok(chunks.map(|chunk| Ok(chunk.map_err(unreadable)?)).boxed())
    }
}

fn no_index(name: &str) -> ApiError {
    ApiError::Unsupported(format!(
        "layer {name:?} has no list of files: `fpagent layer build` adds one"
    ))
}

fn unreadable(error: io::Error) -> ApiError {
    ApiError::Internal(format!("cannot read the layer: {error}"))
}

/// Waits until the guest of a running VM has mounted its layers.
pub(crate) async fn wait_for_layers(
    cluster: &ClusterAccess,
    id: VmId,
    deadline: Instant,
) -> Result<(), ApiError> {
    let mounted = cluster.wait_for(deadline, |state| {
        let Some(vm) = state
            .vms
            .get(&id)
            .filter(|vm| vm.may_run() && vm.power == Power::Running)
        else {
            return Some(Ok(()));
        };
        let layers = &vm.spec.attachments.layers;
        (!layers.is_changing).then(|| match layers.problem.as_str() {
            "" => Ok(()),
            problem => Err(ApiError::WorkFailed(format!(
                "VM {:?} runs, but cannot mount its layers: {problem}",
                vm.name
            ))),
        })
    });
    let mounted = cluster.unless_lost(mounted, node_of(id)).await?;
    mounted.unwrap_or_else(|| {
        Err(ApiError::Pending {
            what: format!("VM {id}"),
            operation: None,
        })
    })
}
