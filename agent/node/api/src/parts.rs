//! Lets each service name the parts of the node that it uses.

use std::sync::Arc;

use common::{host::Host, tasks::TaskTracker};
use control::{
    builds::Builds,
    cancellations::Cancellations,
    node::{Node, Settings},
    operations::Operations,
};
use storage::Storage;
use tokio_util::sync::CancellationToken;
use vms::steps::StepQueues;
use vms::{
    Vms, activity::Activity, egress::Egress, guest::ports::Ports, launcher::Launcher,
    network::Networks, pool::Pool, volumes::Volumes,
};

/// A part of a node, or a type that consists of such parts.
pub trait FromNode {
    fn from_node(node: &Arc<Node>) -> Self;
}

impl FromNode for Arc<Node> {
    fn from_node(node: &Arc<Node>) -> Self {
        Arc::clone(node)
    }
}

macro_rules! parts {
    ($($field:ident: $part:ty),* $(,)?) => {$(
        impl FromNode for $part {
            fn from_node(node: &Arc<Node>) -> Self {
                node.$field.clone()
            }
        }
    )*};
}

parts! {
    host: Arc<Host>,
    builds: Arc<Builds>,
    storage: Arc<Storage>,
    volumes: Arc<Volumes>,
    vms: Arc<Vms>,
    launcher: Arc<Launcher>,
    pool: Arc<Pool>,
    networks: Arc<Networks>,
    egress: Arc<Egress>,
    operations: Arc<Operations>,
    ports: Arc<Ports>,
    activity: Arc<Activity>,
    steps: Arc<StepQueues>,
    cancellations: Arc<Cancellations>,
    settings: Arc<Settings>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// Declares a struct whose fields are all taken from the node, each by its type.
macro_rules! from_node {
    ($(#[$doc:meta])* $name:ident { $($visibility:vis $field:ident: $part:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct $name {
            $($visibility $field: $part),*
        }

        impl $crate::parts::FromNode for $name {
            fn from_node(node: &std::sync::Arc<control::node::Node>) -> Self {
                Self {
                    $($field: $crate::parts::FromNode::from_node(node)),*
                }
            }
        }
    };
}
pub(crate) use from_node;
