//! Tests of running guests, and of working in them.

mod agent_restart;
mod cloud;
mod console;
mod containers;
mod debian;
mod disks;
mod dockerfiles;
mod endings;
mod everyday;
mod exec;
mod files;
mod first_boot;
mod first_process;
mod forks;
mod halts;
mod hostile;
mod identity;
mod initrd;
mod layers;
mod lifecycle;
mod network;
mod pages;
mod qemu_agent;
mod qemu_upgrades;
mod reconnecting;
mod selffork;
