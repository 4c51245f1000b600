//! What outlives a host: second copies, the store, and VMs that continue elsewhere.
mod boot_disk;
mod collector;
mod copies;
mod eviction;
mod lost_hosts;
mod only_disk;
mod rebuild;
mod resume;
mod saved;
mod settings;
mod store_folder;
mod troubled_links;
mod uploads;
mod wandering;
mod working_sets;
