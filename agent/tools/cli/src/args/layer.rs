//! Arguments of `layer`, and the option `--layer`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use proto::v1::LayerMount;

use super::{Change, error::ValueError, owner::OwnerArg};

/// Help of `layer`.
pub const LAYER_EXAMPLES: &str = "\
Examples:
  fpagent layer build ./app v2
  fpagent layer build --from web:/srv/app v3
  fpagent layer diff v2 v3
  fpagent fork web@warm --layer /srv/app=v2
  fpagent layer mount web /srv/app=libraries,v3

A layer and an image of one owner cannot have the same name.";

/// The form of a value of `--layer`.
const MOUNT: &str = "PATH=LAYER[,LAYER...][:ro]";

/// Subcommands of `layer`.
#[derive(Debug, Subcommand)]
pub enum LayerCommand {
    /// Create a layer from a directory of this machine or of a VM. Needs mkfs.erofs.
    #[command(
        allow_missing_positional = true,
        after_help = "Examples:\n  fpagent layer build ./app v2 --chown 1000:1000\n  fpagent layer build --from web:/srv/app v3"
    )]
    Build(BuildArgs),
    /// List layers.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  fpagent layer ls -o wide"
    )]
    Ls,
    /// Show a layer.
    #[command(after_help = "Examples:\n  fpagent layer show v2")]
    Show {
        /// Name or id of the layer.
        layer: String,
    },
    /// List the paths in which two layers differ. Ignores modification times.
    #[command(after_help = "Examples:\n  fpagent layer diff v1 v2")]
    Diff {
        /// The older layer.
        old: String,
        /// The newer layer.
        new: String,
    },
    /// Add or replace layers in a running or stopped VM. Running programs keep the files that they have open.
    #[command(after_help = "Examples:\n  fpagent layer mount web /srv/app=v2 /srv/data=samples:ro")]
    Mount {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// A path in the guest and its layers, lowest first. With :ro, the guest cannot write there.
        #[arg(required = true, value_name = MOUNT, value_parser = mount)]
        layers: Vec<LayerMount>,
        #[command(flatten)]
        change: Change,
    },
    /// Remove the layers at a path of a running or stopped VM.
    #[command(after_help = "Examples:\n  fpagent layer unmount web /srv/app")]
    Unmount {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// The path in the guest.
        path: String,
        #[command(flatten)]
        change: Change,
    },
    /// Copy a layer to more nodes. Otherwise a node fetches it when a VM needs it.
    #[command(after_help = "Examples:\n  fpagent layer replicate v2 --replicas 3")]
    Replicate {
        /// Name or id of the layer.
        layer: String,
        /// Number of nodes that should hold it.
        #[arg(long, value_name = "N", default_value_t = 2)]
        replicas: u32,
    },
    /// Delete a layer that no VM or snapshot uses.
    #[command(after_help = "Examples:\n  fpagent layer rm v1")]
    Rm {
        /// Name or id of the layer.
        layer: String,
    },
}

/// Arguments of `layer build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// The directory on this machine.
    #[arg(
        value_name = "DIR",
        required_unless_present = "from",
        conflicts_with = "from"
    )]
    pub folder: Option<PathBuf>,
    /// Name of the layer.
    pub name: String,
    /// Take the directory from a running VM, which needs `tar`.
    #[arg(long, value_name = "VM:/PATH", value_parser = in_guest)]
    pub from: Option<(String, String)>,
    /// Owner of all files in the guest, as numbers.
    #[arg(long, value_name = "UID[:GID]", default_value = "0", value_parser = ids)]
    pub chown: (u32, u32),
    #[command(flatten)]
    pub owner: OwnerArg,
}

#[derive(Debug, Args)]
pub struct LayerArgs {
    /// Mount application layers at a path of the guest, lowest first; repeatable.
    ///
    /// The guest's changes are on its own disk; with :ro it cannot write there. A fork keeps its parent's layers at
    /// other paths.
    #[arg(long = "layer", value_name = MOUNT, value_parser = mount)]
    pub layers: Vec<LayerMount>,
}

/// Stacks the layers of values that name the same path.
pub fn stacked(values: Vec<LayerMount>) -> Vec<LayerMount> {
    let mut mounts: Vec<LayerMount> = Vec::new();
    for value in values {
        match mounts.iter_mut().find(|mount| mount.path == value.path) {
            Some(mount) => {
                mount.layers.extend(value.layers);
                mount.read_only |= value.read_only;
            }
            None => mounts.push(value),
        }
    }
    mounts
}

fn mount(text: &str) -> Result<LayerMount, ValueError> {
    let (path, rest) = text.rsplit_once('=').ok_or(ValueError::Mount)?;
    let names = rest.strip_suffix(":ro").unwrap_or(rest);
    let layers: Vec<String> = names.split(',').map(str::to_owned).collect();
    if layers
        .iter()
        .any(|name| name.is_empty() || name.contains(':'))
    {
        return Err(ValueError::Mount);
    }
    Ok(LayerMount {
        path: path.trim_end_matches('/').to_owned(),
        layers,
        read_only: names != rest,
    })
}

fn in_guest(text: &str) -> Result<(String, String), ValueError> {
    let parts = text
        .split_once(':')
        .filter(|(_, path)| path.starts_with('/'));
    let (vm, path) = parts.ok_or(ValueError::InGuest)?;
    let vm = crate::project::vm_name(vm).unwrap_or_else(|_| vm.to_owned());
    Ok((vm, path.to_owned()))
}

fn ids(text: &str) -> Result<(u32, u32), ValueError> {
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    user.parse()
        .ok()
        .zip(group.parse().ok())
        .ok_or(ValueError::Ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_paths_and_commas_give_the_same_stack() {
        let repeated = ["/a=b/=x", "/a=b=ann/y:ro"].map(|text| mount(text).unwrap());
        assert_eq!(
            stacked(repeated.into()),
            [mount("/a=b=x,ann/y:ro").unwrap()]
        );
        for wrong in ["x", "/a=", "/a=x,", "/a=x:rx"] {
            assert_eq!(mount(wrong), Err(ValueError::Mount));
        }
    }
}
