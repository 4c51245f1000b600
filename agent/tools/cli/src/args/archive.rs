//! Arguments of `snapshot export`, `snapshot import`, `push` and `pull`.

use std::{num::NonZeroUsize, path::PathBuf};

use builder::snapshots::registry::MAX_MANIFEST_LAYERS;
use clap::Args;

pub const EXPORT_EXAMPLES: &str = "\
Examples:
  fpagent snapshot export db db.fps
  fpagent snapshot export db-2 changes.fps --since db
  fpagent snapshot export db db.qcow2 --disk-only";

pub const IMPORT_EXAMPLES: &str = "\
Examples:
  fpagent snapshot import db.fps
  fpagent snapshot import - --name bug
  fpagent snapshot import db.fps --name db-cold --disk-only";

pub const PUSH_EXAMPLES: &str = "\
Examples:
  fpagent push db registry.example.com/team/db:v1

Uses the credentials of `docker login`. Sends only the layers that the repository lacks, so repeating the command
continues an interrupted push.";

pub const PULL_EXAMPLES: &str = "\
Examples:
  fpagent pull registry.example.com/team/db:v1
  fpagent fork @db-v1 -n 10 --egress public

Uses the credentials of `docker login`. Fetches only the layers that the cluster lacks. Repeating the command within an
hour continues an interrupted pull.";

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name or id of the snapshot.
    pub snapshot: String,
    /// The file to write, or - for standard output.
    pub file: PathBuf,
    /// Leave out what this snapshot has. The receiver must have imported it.
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "disk_only")]
    pub since: Option<String>,
    /// Write only the disk, as a qcow2 file.
    #[arg(long)]
    pub disk_only: bool,
    /// Include the command lines of the latest steps in the archive's history. They can contain secrets.
    #[arg(long, conflicts_with = "disk_only")]
    pub with_commands: bool,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The file to read, or - for standard input.
    pub file: PathBuf,
    #[command(flatten)]
    pub result: ResultArgs,
}

#[derive(Debug, Args)]
pub struct ResultArgs {
    /// Name of the result [default: the name in the file, or NAME-TAG for a pull].
    #[arg(long)]
    pub name: Option<String>,
    /// Make an image of the disk. This also works if the snapshot cannot run in this cluster.
    #[arg(long)]
    pub disk_only: bool,
}

#[derive(Debug, Args)]
pub struct PushArgs {
    /// Name or id of the snapshot.
    pub snapshot: String,
    /// Where to store it.
    #[arg(value_name = "REGISTRY/NAME:TAG")]
    pub reference: String,
    /// Layers that the registry takes in one manifest. A snapshot with more is stored as an index of several manifests.
    #[arg(long, value_name = "N", default_value_t = MAX_MANIFEST_LAYERS)]
    pub max_layers: NonZeroUsize,
}

#[derive(Debug, Args)]
pub struct PullArgs {
    /// What to fetch; also with @DIGEST.
    #[arg(value_name = "REGISTRY/NAME:TAG")]
    pub reference: String,
    #[command(flatten)]
    pub result: ResultArgs,
}
