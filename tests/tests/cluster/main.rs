//! Several agents together: placement of VMs, failures of nodes and links, and upgrades.

mod addresses;
mod agent_kills;
mod clocks;
mod crashes;
mod ephemeral;
mod events;
mod firewalls;
mod ha;
mod kills;
mod membership;
mod moving;
mod partitions;
mod placing;
mod random_kills;
mod recovery;
mod silent_nodes;
mod space;
mod upgrades;
