//! Volumes in a cluster: guests on several nodes, whose agents, servers and hosts come and go.

mod caches;
mod drains;
mod folders;
mod like_a_disk;
mod missing;
mod mounts;
mod open_files;
mod permissions;
mod programs;
mod space;
mod support;
mod two_writers;
