//! Forks and snapshots, on one host and between hosts.

mod across_hosts;
mod archives;
mod chains;
mod density;
mod early;
mod faults;
mod fork_servers;
mod forks;
mod groups;
mod keep;
mod machines;
mod map;
mod memory_layers;
mod outrunning;
mod paging;
mod queue;
mod ready;
mod replicas;
mod reset;
mod schedules;
mod slow_host;
mod store;
mod unprivileged;
mod zygotes;
