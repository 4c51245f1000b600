//! The disk that a guest reads when it boots for the first time.
//!
//! It contains the settings for cloud-init (its data source "NoCloud") and Forky Pig's agent, with a script that
//! installs the agent. It is attached until the guest runs, so forks and snapshots do not have it.
//!
//! A disk without cloud-init gets the agent before that boot, from the [`installer`].

mod iso;

use domain::{FirstBoot, Network, Vm};
use serde_json::{Value, json};

/// Label by which cloud-init finds the disk.
const LABEL: &str = "CIDATA";
/// Installs the agent in a running guest.
const INSTALL: &str = concat!(include_str!("service.sh"), include_str!("install.sh"));
/// Installs the agent on a disk that is not in use.
const INSTALL_OFFLINE: &str = concat!(
    include_str!("service.sh"),
    include_str!("install-offline.sh")
);
const UNPIN: &str = include_str!("unpin.sh");

/// The command line for the kernel of the tiny image, with the archive of [`installer`].
pub const INSTALLER_CMDLINE: &str = "console=ttyS0 quiet panic=-1 reboot=t cryptomgr.notests \
    initcall_blacklist=crypto_kdf108_init,tracer_init_tracefs init_on_alloc=0 noreplace-smp rdinit=/install";
/// What the installer prints if the next boot starts a new agent.
pub const INSTALLED: &str = "forkypig: the guest agent is installed";

/// Returns the archive that turns the initrd of the tiny image into an installer of `agent`.
pub fn installer(agent: &[u8]) -> Vec<u8> {
    qemu::cpio::archive(&[("install", INSTALL_OFFLINE.as_bytes()), ("fpguest", agent)])
}

/// Returns the content of the disk. `mac` is the address of the VM's card, and `agent` the program `fpguest`.
pub fn disk(vm: &Vm, mac: [u8; 6], first: &FirstBoot, agent: &[u8]) -> Vec<u8> {
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let about = json!({
        "instance-id": vm.id.to_string(),
        "local-hostname": vm.name,
        "public-keys": first.ssh_keys,
    });
    let mut files = Vec::new();
    if first.installs_agent {
        files.push(("fpguest", agent.to_vec()));
    }
    files.extend([
        ("meta-data", text(&about)),
        ("network-config", text(&network(vm, &mac))),
        ("user-data", first.user_data.clone().into_bytes()),
        (
            "vendor-data",
            [b"#cloud-config-archive\n", &text(&ours(&mac, first))[..]].concat(),
        ),
    ]);
    let files: Vec<_> = files
        .iter()
        .map(|(name, content)| (*name, &content[..]))
        .collect();
    iso::image(LABEL, &files)
}

/// Formats a value as JSON, which is also valid YAML.
fn text(value: &Value) -> Vec<u8> {
    format!("{value:#}\n").into_bytes()
}

/// The network configuration, in cloud-init's version 2.
///
/// Only netplan can match the card by a pattern. For its other renderers, cloud-init finds the card's name by its
/// hardware address, which [`UNPIN`] removes later. Older versions take the entry's name instead.
fn network(vm: &Vm, mac: &str) -> Value {
    let card = json!({
        "match": {"name": "e*", "macaddress": mac},
        "dhcp4": true,
        // The guest's agent configures the card on the group's network, which has no DHCP.
        "optional": vm.group.is_some(),
    });
    match vm.spec.network {
        Network::None => json!({"version": 2, "ethernets": {}}),
        Network::User { .. } => json!({"version": 2, "ethernets": {"eth0": card}}),
    }
}

/// Our own settings. Those of the user have priority.
fn ours(mac: &str, first: &FirstBoot) -> Value {
    let mut parts = Vec::new();
    if !first.password.is_empty() {
        let settings = json!({
            "password": first.password,
            "chpasswd": {"expire": false},
            "ssh_pwauth": true,
        });
        parts.push(json!({"type": "text/cloud-config", "content": settings.to_string()}));
    }
    if first.installs_agent {
        parts.push(json!({
            "type": "text/x-shellscript",
            "filename": "forkypig-agent",
            "content": INSTALL,
        }));
    }
    parts.push(json!({
        "type": "text/x-shellscript",
        "filename": "forkypig-network",
        "content": UNPIN.replace("@MAC@", mac),
    }));
    Value::Array(parts)
}

#[cfg(test)]
mod tests;
