//! The gRPC services. Each is a type of its own, and names the parts of the node that it uses. A folder has the longer
//! calls of the service of the same name.

pub mod archive;
pub mod cluster;
pub mod device;
pub mod egress;
pub mod event;
pub mod gateway;
pub mod guest;
pub mod history;
pub mod image;
pub mod join;
pub mod layer;
pub mod lease;
pub mod map;
pub mod node;
pub mod operation;
pub mod owner;
pub mod peer;
pub mod screen;
pub mod session;
pub mod snapshot;
pub mod space;
pub mod store;
pub mod template;
pub mod vm;
pub mod volume;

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
    peer::PeerApi,
    screen::ScreenApi,
    session::SessionApi,
    snapshot::SnapshotApi,
    space::SpaceApi,
    store::{StoreApi, StoreNodes},
    template::TemplateApi,
    vm::VmApi,
    volume::{VolumeApi, content::VolumeContentApi, node::VolumeNodeApi},
};
use crate::parts::FromNode as _;

/// Builds the routes of all services. Wrap them in [`crate::access::Access`], which checks permissions. `raft` is the gRPC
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
