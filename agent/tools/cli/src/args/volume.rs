//! Arguments of `volume`, and the option `--volume`.

use clap::{Args, Subcommand};
use proto::v1::{CreateVolumeRequest, FilePermissions, VolumeMount};

use super::{Change, choices::nonzero_size, common::label, error::ValueError, owner::OwnerArg};

/// Help of `volume`.
pub const VOLUME_EXAMPLES: &str = "\
Examples:
  fpagent volume create work --size 20G
  fpagent cp ./data volume@work:/
  fpagent vm create web --image tiny --volume /work=work
  fpagent fork @golden -n 10 --volume /data=work:ro
  fpagent share volume work --with ann

Guests on all nodes can use a volume at once. Forks share the volumes of their parent.
Snapshots and backups do not contain their files.";

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create an empty volume, or offer a directory of a host as one.
    #[command(after_help = "\
Examples:
  fpagent volume create work
  fpagent volume create cache --size 200G --node host-b
  fpagent volume create home --chown 1000:1000
  fpagent volume create models --node host-b --host-path /srv/models --read-only

A volume on a node has no second copy. It survives the loss of a host only in the shared
directory of `fpagent run --volumes`.")]
    Create(CreateVolumeArgs),
    /// List volumes.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  fpagent volume ls\n  fpagent volume ls -o wide"
    )]
    Ls,
    /// Show one volume, with the VMs that mount it.
    #[command(after_help = "Examples:\n  fpagent volume show work")]
    Show {
        /// Name, OWNER/NAME or id of the volume.
        volume: String,
    },
    /// Change the size limit of a volume, also while VMs use it.
    #[command(after_help = "Examples:\n  fpagent volume resize work --size 50G")]
    Resize {
        /// Name, OWNER/NAME or id of the volume.
        volume: String,
        /// New limit, at least the present size of the files.
        #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
        size: u64,
        #[command(flatten)]
        change: Change,
    },
    /// Delete volumes with their files. The files of a host's directory stay.
    #[command(
        after_help = "Examples:\n  fpagent volume rm work\n  fpagent volume rm work cache --force"
    )]
    Rm {
        /// Names, OWNER/NAME or ids of the volumes.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Also delete volumes that VMs mount. Programs that use the files get errors.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `volume create`.
#[derive(Debug, Args)]
pub struct CreateVolumeArgs {
    /// Name of the volume, unique among the volumes of its owner.
    name: String,
    /// Limit for the size of all files [default: 10G, or less if the owner's quota leaves less; none with --host-path].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    size: Option<u64>,
    /// Name or id of the node for the files [default: the shared directory of `run --volumes`, or else the node with
    /// the most free space].
    #[arg(long)]
    node: Option<String>,
    /// Offer this existing directory on the host of --node: an absolute path. Only for administrators.
    #[arg(long, value_name = "DIR", value_parser = absolute_path)]
    host_path: Option<String>,
    /// Let nobody change the host's directory through the volume.
    #[arg(long, requires = "host_path")]
    read_only: bool,
    /// Give the top directory to this user and group of the guests, as numbers [default: the owner of the directory
    /// that the empty volume first covers].
    #[arg(long, value_name = FILE_OWNER, value_parser = file_owner, conflicts_with = "host_path")]
    pub chown: Option<FilePermissions>,
    /// Label of the volume; repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    owner: OwnerArg,
    #[command(flatten)]
    change: Change,
}

impl From<CreateVolumeArgs> for CreateVolumeRequest {
    fn from(args: CreateVolumeArgs) -> Self {
        Self {
            name: args.name,
            limit_bytes: args.size.unwrap_or(0),
            node: args.node.unwrap_or_default(),
            host_path: args.host_path.unwrap_or_default(),
            read_only: args.read_only,
            labels: args.labels.into_iter().collect(),
            owner: args.owner.owner,
            request_id: args.change.id(),
        }
    }
}

pub const FILE_OWNER: &str = "UID[:GID]";

/// Reads [`FILE_OWNER`]. As with `COPY --chown`, the group is by default the user's number.
pub fn file_owner(text: &str) -> Result<FilePermissions, &'static str> {
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    // The largest number means "no change" to chown(2).
    let id = |text: &str| text.parse::<u32>().ok().filter(|id| *id != u32::MAX);
    let (Some(uid), Some(gid)) = (id(user), id(group)) else {
        return Err("must be numbers, such as 1000:1000; `id USER` in a guest prints them");
    };
    Ok(FilePermissions {
        mode: None,
        uid: Some(uid),
        gid: Some(gid),
    })
}

/// The volumes of forks.
#[derive(Debug, Args)]
pub struct ForkVolumeArgs {
    /// Mount a volume at a path of each fork, read-only with :ro; repeatable.
    ///
    /// The forks also share their source's other volumes, if their owner may use them.
    #[arg(long = "volume", value_name = MOUNT, value_parser = mount)]
    pub mounts: Vec<VolumeMount>,
    /// Inherit none of the source's volumes.
    #[arg(long)]
    pub no_volumes: bool,
}

/// The form of a value of `--volume`.
pub(super) const MOUNT: &str = "PATH=VOLUME[:ro]";

pub(super) fn mount(text: &str) -> Result<VolumeMount, ValueError> {
    let (path, rest) = text.rsplit_once('=').ok_or(ValueError::VolumeMount)?;
    let (volume, read_only) = match rest.split_once(':') {
        None => (rest, false),
        Some((volume, "rw")) => (volume, false),
        Some((volume, "ro")) => (volume, true),
        Some(_) => return Err(ValueError::VolumeMount),
    };

    if volume.is_empty() || !path.starts_with('/') {
        return Err(ValueError::VolumeMount);
    }
    if volume.starts_with(['/', '.', '~']) {
        return Err(ValueError::FolderAsVolume(volume.to_owned()));
    }

    Ok(VolumeMount {
        path: absolute_path(path)?,
        volume: volume.to_owned(),
        read_only,
    })
}

/// Drops the final slash that a shell's completion adds.
fn absolute_path(text: &str) -> Result<String, ValueError> {
    let below_root = text.strip_prefix('/').ok_or(ValueError::RelativePath)?;
    Ok(format!("/{}", below_root.trim_end_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_has_a_path_a_volume_and_a_mode() {
        for (text, path, volume, read_only) in [
            ("/work=w", "/work", "w", false),
            ("/work/=w:rw", "/work", "w", false),
            ("/a=b:c=ann/w:ro", "/a=b:c", "ann/w", true),
        ] {
            let expected = VolumeMount {
                path: path.into(),
                volume: volume.into(),
                read_only,
            };
            assert_eq!(mount(text), Ok(expected));
        }
    }

    #[test]
    fn the_forms_of_other_tools_are_refused() {
        for wrong in [
            "w",
            "w:/work",
            "w=/work",
            "/work=",
            "/work=:ro",
            "/work=w:z",
        ] {
            assert_eq!(mount(wrong), Err(ValueError::VolumeMount), "{wrong}");
        }
        assert_eq!(
            mount("/work=./src"),
            Err(ValueError::FolderAsVolume("./src".into()))
        );
    }
}
