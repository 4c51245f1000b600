//! Calls agents. Tries the given addresses in turn, and repeats failed calls with the same request
//! id.

use std::{
    cell::Cell,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use credentials::{
    connect::{Target, channel},
    names::{self, AGENT_SERVER_NAME},
};
use futures::future::LocalBoxFuture;
use proto::rpc::FeatureCheck;
use proto::v1::{
    Group, ListGroupsRequest, ListMapsRequest, ListOperationsRequest, ListSnapshotsRequest,
    ListVmsRequest, ListVolumesRequest, Map, Operation, Snapshot, Vm, Volume,
    archive_service_client::ArchiveServiceClient, cluster_service_client::ClusterServiceClient,
    device_service_client::DeviceServiceClient, egress_service_client::EgressServiceClient,
    event_service_client::EventServiceClient, gateway_service_client::GatewayServiceClient,
    guest_service_client::GuestServiceClient, history_service_client::HistoryServiceClient,
    image_service_client::ImageServiceClient, join_service_client::JoinServiceClient,
    layer_service_client::LayerServiceClient, lease_service_client::LeaseServiceClient,
    map_service_client::MapServiceClient, node_service_client::NodeServiceClient,
    operation_service_client::OperationServiceClient, owner_service_client::OwnerServiceClient,
    screen_service_client::ScreenServiceClient, session_service_client::SessionServiceClient,
    snapshot_service_client::SnapshotServiceClient, space_service_client::SpaceServiceClient,
    store_service_client::StoreServiceClient, template_service_client::TemplateServiceClient,
    vm_service_client::VmServiceClient, volume_content_service_client::VolumeContentServiceClient,
    volume_service_client::VolumeServiceClient,
};
use rustls::ClientConfig;
use tokio::time::{self, Instant};
use tonic::{Request, Response, Status, Streaming, transport::Channel};

use super::{
    compatibility::check_through,
    failure::{Failure, FailureKind},
    gateway::{Connection, Gateway, without_key},
    retry::{CallFailure, RetryBudget, RetryDecision, classify},
};

/// Largest answer, bytes: the result of 1,000 forks comes in one message.
const MAX_ANSWER: usize = 64 << 20;

/// An agent without a leader is not asked again if less than this time is left.
const SHORTEST_ATTEMPT: Duration = Duration::from_millis(500);

/// Address of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// `unix:///run/fpagent/agent.sock`
    Unix(PathBuf),
    /// `https://HOST:PORT`
    Https(String),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Https(address) => write!(f, "https://{address}"),
        }
    }
}

/// An invalid address of an agent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The address has none of the supported forms.
    #[error("{0:?} is neither unix:///PATH nor https://HOST:PORT")]
    Scheme(String),
    /// The host or the port is malformed.
    #[error(transparent)]
    Host(#[from] names::NameError),
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let text = text.trim();
        if let Some(path) = text
            .strip_prefix("unix://")
            .filter(|path| path.starts_with('/'))
        {
            return Ok(Self::Unix(path.into()));
        }
        let address = text
            .strip_prefix("https://")
            .map(|rest| rest.strip_suffix('/').unwrap_or(rest));
        let address = address.ok_or_else(|| AddressError::Scheme(text.to_owned()))?;
        names::check_address(address)?;
        Ok(Self::Https(address.to_owned()))
    }
}

/// The agents that can be called.
#[derive(Debug)]
pub struct Reach {
    agents: Vec<Connection>,
    /// One for each agent. Empty if the agent is this program, which knows all fields.
    checks: Vec<Arc<dyn FeatureCheck>>,
    /// Index of the agent that answered last. It is called first.
    preferred: Cell<usize>,
    timeout: Duration,
    /// See [`Self::retrying_for`].
    least_retry_time: Duration,
}

/// One try of a call.
#[derive(Debug, Clone)]
pub struct Attempt {
    channel: Connection,
    check: Option<Arc<dyn FeatureCheck>>,
    remaining: Duration,
}

/// Starts one try of a call. Erases the type of the caller's closure, so that the retry loop is compiled once and not
/// for each call site.
type StartAttempt<'a, T> = dyn Fn(Attempt) -> LocalBoxFuture<'a, Result<T, Status>> + 'a;

macro_rules! services {
    ($($(#[$doc:meta])* $name:ident: $client:ident,)*) => {$(
        $(#[$doc])*
        pub fn $name(&self) -> $client {
            $client::new(self.channel.clone()).max_decoding_message_size(MAX_ANSWER).checking(self.check.clone())
        }
    )*};
}

impl Attempt {
    /// Wraps a message in a request whose deadline is the remaining time.
    pub fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.set_timeout(self.remaining);
        request
    }

    services! {
        /// Cluster and join tokens.
        cluster: ClusterServiceClient,
        /// Joining hosts.
        join: JoinServiceClient,
        nodes: NodeServiceClient,
        /// Work inside VMs.
        guests: GuestServiceClient,
        screens: ScreenServiceClient,
        images: ImageServiceClient,
        /// Application layers.
        layers: LayerServiceClient,
        /// Egress policies and secrets.
        egress: EgressServiceClient,
        /// Devices of hosts.
        devices: DeviceServiceClient,
        /// VMs and forks.
        vms: VmServiceClient,
        snapshots: SnapshotServiceClient,
        operations: OperationServiceClient,
        owners: OwnerServiceClient,
        /// Leases, and how long objects are kept.
        leases: LeaseServiceClient,
        /// Maps that run in the cluster.
        maps: MapServiceClient,
        /// API keys, public ports and sleep.
        gateway: GatewayServiceClient,
        events: EventServiceClient,
        archives: ArchiveServiceClient,
        history: HistoryServiceClient,
        space: SpaceServiceClient,
        store: StoreServiceClient,
        sessions: SessionServiceClient,
        templates: TemplateServiceClient,
        volumes: VolumeServiceClient,
        /// Files in volumes.
        volume_content: VolumeContentServiceClient,
    }
}

impl Attempt {
    /// Lists all VMs.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_vms<T: From<Vm>>(&self) -> Result<Response<Vec<T>>, Status> {
        self.vms_of(ListVmsRequest::default()).await
    }

    /// Lists the VMs of the node that answers. Works even if the cluster has no leader.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_local_vms<T: From<Vm>>(&self) -> Result<Response<Vec<T>>, Status> {
        self.vms_of(ListVmsRequest {
            local: true,
            ids: Vec::new(),
        })
        .await
    }

    async fn vms_of<T: From<Vm>>(&self, which: ListVmsRequest) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(which);
        whole(self.vms().list_vms(request).await?, |part| part.vms).await
    }

    /// Lists all groups.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_groups<T: From<Group>>(&self) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(ListGroupsRequest {});
        let parts = self.vms().list_groups(request).await?;
        whole(parts, |part| part.groups).await
    }

    /// Lists all maps that run in the cluster.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_maps<T: From<Map>>(&self) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(ListMapsRequest {});
        whole(self.maps().list_maps(request).await?, |part| part.maps).await
    }

    /// Lists all snapshots.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_snapshots<T: From<Snapshot>>(&self) -> Result<Response<Vec<T>>, Status> {
        self.list_snapshots_with(false).await
    }

    /// Like [`Self::list_snapshots`]. `checkpoints` adds those without a name or a fork.
    pub async fn list_snapshots_with<T: From<Snapshot>>(
        &self,
        checkpoints: bool,
    ) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(ListSnapshotsRequest { checkpoints });
        let parts = self.snapshots().list_snapshots(request).await?;
        whole(parts, |part| part.snapshots).await
    }

    /// Lists all volumes.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_volumes<T: From<Volume>>(&self) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(ListVolumesRequest {});
        let parts = self.volumes().list_volumes(request).await?;
        whole(parts, |part| part.volumes).await
    }

    /// Lists all operations.
    ///
    /// # Errors
    /// The agent's status.
    pub async fn list_operations<T: From<Operation>>(&self) -> Result<Response<Vec<T>>, Status> {
        let request = self.request(ListOperationsRequest {});
        let parts = self.operations().list_operations(request).await?;
        whole(parts, |part| part.operations).await
    }
}

/// Collects a streamed list. Items are converted as their part arrives, while the next part is on
/// its way.
async fn whole<P, M, T: From<M>>(
    parts: Response<Streaming<P>>,
    items: impl Fn(P) -> Vec<M>,
) -> Result<Response<Vec<T>>, Status> {
    let mut parts = parts.into_inner();
    let mut all = Vec::new();
    while let Some(part) = parts.message().await? {
        all.extend(items(part).into_iter().map(T::from));
    }
    Ok(Response::new(all))
}

impl Reach {
    /// Connects as a user. `https` addresses need the certificates in the directory `certs`.
    ///
    /// # Errors
    /// Wrong usage if an `https` address is given without certificates, or the problem of the
    /// certificates.
    pub fn for_user(
        addresses: &[Address],
        certs: Option<&Path>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let mut tls: Option<Arc<ClientConfig>> = None;
        let mut agents = Vec::with_capacity(addresses.len());
        for address in addresses {
            let target = match address {
                Address::Unix(path) => Target::Unix(path.clone()),
                Address::Https(address) => {
                    let config = match &tls {
                        Some(config) => config.clone(),
                        None => tls.insert(user_tls(certs)?).clone(),
                    };
                    tls_target(address, config)
                }
            };
            agents.push(without_key(channel(target)));
        }
        Ok(Self::new(agents, timeout))
    }

    /// Connects to an HTTP gateway with an API key.
    pub fn through_gateway(gateway: &Gateway, timeout: Duration) -> Result<Self, Failure> {
        Ok(Self::new(vec![gateway.connection()?], timeout))
    }

    /// Uses an existing connection, with which the agent calls its own API for a user.
    pub fn within(agent: Channel, timeout: Duration) -> Self {
        Self {
            checks: Vec::new(),
            ..Self::new(vec![without_key(agent)], timeout)
        }
    }

    /// Connects with the TLS settings of a join token, to the addresses in it.
    pub fn for_joiner(addresses: &[String], config: &Arc<ClientConfig>, timeout: Duration) -> Self {
        let agents = addresses
            .iter()
            .map(|address| without_key(channel(tls_target(address, config.clone()))))
            .collect();
        Self::new(agents, timeout)
    }

    fn new(agents: Vec<Connection>, timeout: Duration) -> Self {
        Self {
            checks: agents.iter().map(check_through).collect(),
            agents,
            preferred: Cell::new(0),
            timeout,
            least_retry_time: Duration::ZERO,
        }
    }

    /// Repeats each call for at least `time`, even if there is no agent or no leader at its start.
    pub fn retrying_for(mut self, time: Duration) -> Self {
        self.least_retry_time = self.least_retry_time.max(time);
        self
    }

    /// Calls an agent. `retry` decides whether and when a failed call is repeated, with the next
    /// agent.
    pub async fn call<T>(
        &self,
        call: impl AsyncFn(Attempt) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.answer(&|attempt| Box::pin(call(attempt)), None).await
    }

    /// Like [`Reach::call`], for a request that must not be repeated. Tries the next agent only if one has not got it.
    pub async fn call_once<T>(
        &self,
        call: impl AsyncFn(Attempt) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let called = self.call(async |attempt| match call(attempt).await {
            Err(status)
                if matches!(
                    classify(&status),
                    CallFailure::NotConnected | CallFailure::Distrust
                ) =>
            {
                Err(status)
            }
            outcome => Ok(Response::new(outcome)),
        });

        match called.await? {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) if matches!(classify(&status), CallFailure::Broken) => Err(broken(
                &status,
                "a part of the request may have been carried out",
            )),
            Err(status) => Err(status.into()),
        }
    }

    /// Like [`Reach::call`], for a request that changes something. Every try must carry the same
    /// request id, so that the change happens only once.
    pub async fn change<T>(
        &self,
        request_id: &str,
        call: impl AsyncFn(Attempt) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.answer(&|attempt| Box::pin(call(attempt)), Some(request_id))
            .await
    }

    /// Returns the answer of the try that succeeds. Hides the answer's type from [`Self::retry`].
    async fn answer<T>(
        &self,
        start: &StartAttempt<'_, Response<T>>,
        request_id: Option<&str>,
    ) -> Result<T, Failure> {
        let answer = Cell::new(None);
        self.retry(
            &|attempt| {
                Box::pin(async {
                    answer.set(Some(start(attempt).await?.into_inner()));
                    Ok(())
                })
            },
            request_id,
        )
        .await?;

        answer
            .into_inner()
            .ok_or_else(|| Failure::refused("the call ended without an answer", ""))
    }

    /// Tries the agents in turn, until one answers or the [`RetryBudget`] is used up.
    async fn retry(
        &self,
        start: &StartAttempt<'_, ()>,
        request_id: Option<&str>,
    ) -> Result<(), Failure> {
        let hint = request_id.map_or_else(String::new, |id| {
            format!(
                "the change may still happen: check, or repeat the command with --request-id {id}"
            )
        });
        let begun = Instant::now();
        let mut budget =
            RetryBudget::new(self.agents.len(), self.timeout).at_least(self.least_retry_time);
        let mut pending = None;

        loop {
            let remaining = self.timeout.saturating_sub(begun.elapsed());
            if remaining.is_zero() {
                return Err(self.timed_out(&hint));
            }

            let attempt = Attempt {
                channel: self.agents[self.preferred.get()].clone(),
                check: self.checks.get(self.preferred.get()).cloned(),
                remaining,
            };
            let status = match time::timeout(remaining, start(attempt)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(status)) => status,
                Err(_) => return Err(self.timed_out(&hint)),
            };

            let cause = classify(&status);
            let RetryDecision::Again(pause) = budget.after(cause, begun.elapsed()) else {
                return Err(match cause {
                    CallFailure::TimedOut => self.timed_out(&hint),
                    CallFailure::Broken => broken(&status, &hint),
                    // The user must learn that the work was accepted.
                    CallFailure::NotConnected => pending.unwrap_or(status).into(),
                    _ => status.into(),
                });
            };

            // An attempt without time for its answer would replace the cause by a timeout.
            if cause == CallFailure::Unavailable
                && begun.elapsed() + pause + SHORTEST_ATTEMPT > self.timeout
            {
                return Err(status.into());
            }
            if cause == CallFailure::ShuttingDown {
                pending = Some(status);
            }

            self.preferred
                .set((self.preferred.get() + 1) % self.agents.len());
            time::sleep(pause).await;
        }
    }

    fn timed_out(&self, hint: &str) -> Failure {
        let message = format!("no answer within {:?}", self.timeout);
        Failure::new(FailureKind::TimedOut, message, hint)
    }
}

/// Creates the failure for a broken connection, with a hint.
pub fn broken(status: &Status, hint: &str) -> Failure {
    let message = format!("the connection to the agent broke: {}", status.message());
    Failure::new(FailureKind::Unreachable, message, hint)
}

fn tls_target(address: &str, config: Arc<ClientConfig>) -> Target {
    Target::Tls {
        address: address.to_owned(),
        server_name: AGENT_SERVER_NAME.to_owned(),
        config,
    }
}

fn user_tls(certs: Option<&Path>) -> Result<Arc<ClientConfig>, Failure> {
    let hint = "name the directory with --certs or FPAGENT_CERTS; `fpagent init` creates DATA_DIR/certs/admin";
    let certs = certs.ok_or_else(|| Failure::usage("an https address needs certificates", hint))?;
    credentials::tls::for_user(certs).map_err(Failure::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        assert_eq!("unix:///a/b".parse(), Ok(Address::Unix("/a/b".into())));
        assert_eq!("https://h:1/".parse(), Ok(Address::Https("h:1".to_owned())));
        for text in [
            "",
            "h:1",
            "http://h:1",
            "https://h",
            "unix://a",
            "https://h:1/x",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }

    #[test]
    fn https_needs_certificates() {
        let addresses = [Address::Https("h:1".to_owned())];
        let failure = Reach::for_user(&addresses, None, Duration::from_secs(1)).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Usage);
    }
}
