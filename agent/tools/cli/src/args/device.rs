//! Arguments of `device`, and the options `--device` and `--device-wait`.

use clap::{Args, Subcommand};
use domain::MAX_DEVICES;
use proto::v1::DeviceRequest;

use super::{Change, error::ValueError};

/// Help of `device`.
pub const DEVICE_EXAMPLES: &str = "\
Examples:
  fpagent device ls
  fpagent device release node1 0000:01:00.0 --name large
  fpagent vm create train --image debian --device gpu
  fpagent fork train --device large --device-wait

`fpagent doctor` on a host says what prevents the use of its devices.";

/// Subcommands of `device`.
#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// List the devices of all nodes.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  fpagent device ls -o wide"
    )]
    Ls,
    /// Take a device from its host, so that VMs can use it. They can read and change all data on it.
    #[command(after_help = "Examples:\n  fpagent device release node1 01:00.0 --name large")]
    Release {
        /// The device.
        #[command(flatten)]
        device: DeviceArg,
        /// A name for --device. Several devices may have the same.
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
    },
    /// Return a device that no VM has to its host.
    #[command(after_help = "Examples:\n  fpagent device reclaim node1 01:00.0")]
    Reclaim(DeviceArg),
}

/// Names one device.
#[derive(Debug, Args)]
pub struct DeviceArg {
    /// Name or number of the node.
    pub node: String,
    /// Address of the device, as in `device ls`.
    pub address: String,
    #[command(flatten)]
    pub change: Change,
}

#[derive(Debug, Args)]
pub struct DeviceArgs {
    /// Give the VM a device of its host: a kind such as gpu, VENDOR:DEVICE, a name or an address; repeatable.
    ///
    /// By default, each fork gets devices like those of its parent. `--device none` prevents that.
    #[arg(long = "device", value_name = "WHICH[=COUNT]", value_parser = counted)]
    pub devices: Vec<(String, usize)>,
    /// Wait if the devices are in use. A new VM starts when they are free; a fork runs without them until then.
    #[arg(long)]
    pub device_wait: bool,
}

impl DeviceArgs {
    /// Returns `None` without these options.
    pub fn request(self) -> Option<DeviceRequest> {
        let is_given = self.device_wait || !self.devices.is_empty();
        let words = self
            .devices
            .into_iter()
            .flat_map(|(word, count)| vec![word; count]);
        let (none, wanted): (Vec<_>, _) = words.partition(|word| word == "none");
        is_given.then_some(DeviceRequest {
            wanted,
            wait: self.device_wait,
            none: !none.is_empty(),
        })
    }
}

fn counted(text: &str) -> Result<(String, usize), ValueError> {
    let (word, count) = text.split_once('=').unwrap_or((text, "1"));
    let count = count
        .parse()
        .ok()
        .filter(|count| (1..=MAX_DEVICES).contains(count));
    Ok((word.to_owned(), count.ok_or(ValueError::DeviceCount)?))
}
