//! The gRPC services of a node. [`access`] decides who may call which method.
//!
//! Each service is a type of its own, and names the parts of the node that it uses.

pub mod access;
mod archive;
pub mod authority;
mod build_node;
mod call;
mod carry;
mod certificate;
mod cluster;
mod cluster_access;
mod completion;
mod console;
mod console_log;
mod convert;
mod coordinator;
mod device;
mod disk_space;
pub mod doctor;
mod egress;
mod egress_node;
pub mod errors;
mod event;
mod first_boot;
mod follow;
mod fork;
mod gateway;
mod group;
mod guest;
mod heartbeat;
mod history;
mod image;
mod join;
mod layer;
mod lease;
mod leave;
mod lists;
mod map;
pub mod map_driver;
mod map_program;
pub mod metrics;
mod moving;
mod node;
mod observe;
mod operation;
mod owner;
pub mod parts;
mod peer;
mod queue;
mod reachable;
mod replicate;
mod resize;
mod saving;
mod screen;
mod session;
mod snapshot;
mod space;
mod steps;
mod store;
mod subjects;
mod suspended;
mod template;
mod transitions;
pub mod vault;
mod vm;
mod volume;
mod volume_content;
mod volume_node;
mod wait;
mod wake;
mod worktrees;

pub use self::{
    guest::asked::GuestRequests, heartbeat::Heartbeats, steps::unattended::UnattendedSteps,
    worktrees::AbandonedWorktrees,
};

use std::sync::Arc;

use control::node::Node;
use proto::{
    peer::{
        peer_service_server::PeerServiceServer, store_node_service_server::StoreNodeServiceServer,
        volume_node_service_server::VolumeNodeServiceServer,
    },
    v1::{
        archive_service_server::ArchiveServiceServer, cluster_service_server::ClusterServiceServer,
        device_service_server::DeviceServiceServer, egress_service_server::EgressServiceServer,
        event_service_server::EventServiceServer, gateway_service_server::GatewayServiceServer,
        guest_service_server::GuestServiceServer, history_service_server::HistoryServiceServer,
        image_service_server::ImageServiceServer, join_service_server::JoinServiceServer,
        layer_service_server::LayerServiceServer, lease_service_server::LeaseServiceServer,
        map_service_server::MapServiceServer, node_service_server::NodeServiceServer,
        operation_service_server::OperationServiceServer, owner_service_server::OwnerServiceServer,
        screen_service_server::ScreenServiceServer, session_service_server::SessionServiceServer,
        snapshot_service_server::SnapshotServiceServer, space_service_server::SpaceServiceServer,
        store_service_server::StoreServiceServer, template_service_server::TemplateServiceServer,
        vm_service_server::VmServiceServer,
        volume_content_service_server::VolumeContentServiceServer,
        volume_service_server::VolumeServiceServer,
    },
};
use tonic::service::Routes;

use self::{
    archive::ArchiveApi,
    cluster::ClusterApi,
    device::DeviceApi,
    egress::EgressApi,
    event::EventApi,
    gateway::GatewayApi,
    guest::GuestApi,
    history::HistoryApi,
    image::ImageApi,
    join::JoinApi,
    layer::LayerApi,
    lease::LeaseApi,
    map::MapApi,
    node::NodeApi,
    operation::OperationApi,
    owner::OwnerApi,
    parts::FromNode as _,
    peer::PeerApi,
    screen::ScreenApi,
    session::SessionApi,
    snapshot::SnapshotApi,
    space::SpaceApi,
    store::{StoreApi, StoreNodes},
    template::TemplateApi,
    vm::VmApi,
    volume::VolumeApi,
    volume_content::VolumeContentApi,
    volume_node::VolumeNodeApi,
};

/// Builds the routes of all services. Wrap them in [`access::Access`], which checks permissions. `raft` is the gRPC
/// service of the Raft node.
pub fn routes(
    node: &Arc<Node>,
    raft: raft::node::Service,
) -> Result<Routes, tonic_reflection::server::Error> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(proto::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let (health, health_service) = tonic_health::server::health_reporter();
    // A running agent counts as healthy. `GetStatus` lists all other problems.
    node.tasks.spawn(async move {
        health
            .set_service_status("", tonic_health::ServingStatus::Serving)
            .await
    });

    let mut routes = Routes::builder();
    routes
        .add_service(ArchiveServiceServer::new(ArchiveApi::from_node(node)))
        .add_service(ClusterServiceServer::new(ClusterApi::from_node(node)))
        .add_service(DeviceServiceServer::new(DeviceApi::from_node(node)))
        .add_service(EgressServiceServer::new(EgressApi::from_node(node)))
        .add_service(EventServiceServer::new(EventApi::from_node(node)))
        .add_service(GatewayServiceServer::new(GatewayApi::from_node(node)))
        .add_service(GuestServiceServer::new(GuestApi::from_node(node)))
        .add_service(HistoryServiceServer::new(HistoryApi::from_node(node)))
        .add_service(ImageServiceServer::new(ImageApi::from_node(node)))
        .add_service(JoinServiceServer::new(JoinApi::from_node(node)))
        .add_service(LayerServiceServer::new(LayerApi::from_node(node)))
        .add_service(LeaseServiceServer::new(LeaseApi::from_node(node)))
        .add_service(MapServiceServer::new(MapApi::from_node(node)))
        .add_service(NodeServiceServer::new(NodeApi::from_node(node)))
        .add_service(OperationServiceServer::new(OperationApi::from_node(node)))
        .add_service(OwnerServiceServer::new(OwnerApi::from_node(node)))
        .add_service(PeerServiceServer::new(PeerApi::from_node(node)))
        .add_service(ScreenServiceServer::new(ScreenApi::from_node(node)))
        .add_service(SessionServiceServer::new(SessionApi::from_node(node)))
        .add_service(SnapshotServiceServer::new(SnapshotApi::from_node(node)))
        .add_service(SpaceServiceServer::new(SpaceApi::from_node(node)))
        .add_service(StoreNodeServiceServer::new(StoreNodes::from_node(node)))
        .add_service(StoreServiceServer::new(StoreApi::from_node(node)))
        .add_service(TemplateServiceServer::new(TemplateApi::from_node(node)))
        .add_service(VmServiceServer::new(VmApi::from_node(node)))
        .add_service(VolumeContentServiceServer::new(
            VolumeContentApi::from_node(node),
        ))
        .add_service(VolumeServiceServer::new(VolumeApi::from_node(node)))
        .add_service(VolumeNodeServiceServer::new(VolumeNodeApi::from_node(node)))
        .add_service(raft)
        .add_service(reflection)
        .add_service(health_service);
    Ok(routes.routes())
}
