//! Arguments of `store`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};

use super::{
    common::{Change, timeout},
    recovery::STORE_RESTORE_EXAMPLES,
};

pub const STORE_EXAMPLES: &str = "\
Examples:
  fpagent store set s3://backups/forkypig --key-file store.key
  fpagent store show
  fpagent store sync
  fpagent store copies all

Only for administrators.";

const SET_EXAMPLES: &str = "\
Examples:
  fpagent store set s3://backups/forkypig --region eu-west-1 --key-file store.key
  fpagent store set s3://backups/forkypig --endpoint https://s3.example.net --key-file store.key
  fpagent store set /mnt/shared/forkypig --key-file store.key --keep-backups 7d

Creates the key file if it is missing. Keep a copy outside the cluster: nothing can be restored
without it. Credentials come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN,
and the cluster keeps them encrypted. Repeat the command to change them, the endpoint, the region
or the schedule; the last three keep their values if you leave them out.";

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Upload images, named snapshots, suspended VMs and backups to an S3 bucket or a shared directory.
    #[command(after_help = SET_EXAMPLES)]
    Set(SetStoreArgs),
    /// Show the settings, what is uploaded and what waits, and each node's problems.
    #[command(after_help = "\
Examples:
  fpagent store show
  fpagent store show -o json")]
    Show,
    /// Wait until all that exists now is uploaded, then make a backup.
    #[command(after_help = "\
Examples:
  fpagent store sync
  fpagent store sync --timeout 10m

Waits for an hour by default. Running VMs are not uploaded: suspend them first.")]
    Sync,
    /// Check that the store has all that the state and the kept backups need.
    #[command(after_help = "\
Examples:
  fpagent store check
  fpagent store check --read-data
  fpagent store check --repair

Has no time limit by default. Exit code 1 means that something is missing or damaged.")]
    Check {
        /// Download and authenticate all data. Otherwise only missing objects and wrong sizes are found.
        #[arg(long)]
        read_data: bool,
        /// Forget what is missing or damaged. Nodes upload again what they have, and the rest is lost.
        #[arg(long)]
        repair: bool,
    },
    /// Rebuild a cluster from its store, with this host as the first node.
    #[command(after_help = STORE_RESTORE_EXAMPLES)]
    Restore(Box<StoreRestoreArgs>),
    /// Stop using the store.
    #[command(after_help = "\
Examples:
  fpagent store unset
  fpagent store unset --force

Deletes nothing in the store. If you set the same store again, the cluster uploads everything anew,
and deletes the earlier data when its backups expire.")]
    Unset {
        /// Give up the images, snapshots and suspended VMs that only the store has.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Choose what gets a copy on a second node. Needs no store.
    #[command(after_help = "\
Examples:
  fpagent store copies all
  fpagent store copies off")]
    Copies {
        /// What is copied in the background.
        #[arg(value_enum)]
        scope: CopyScope,
        #[command(flatten)]
        change: Change,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum CopyScope {
    /// Only what VMs with `--ha restore` need.
    Off,
    /// Paused sandboxes, and the snapshots of sandboxes.
    Sandboxes,
    /// All suspended VMs, named snapshots and images. The default.
    All,
}

/// Where a store is, and how to open it.
#[derive(Debug, Args)]
pub struct BucketArgs {
    /// s3://BUCKET/PREFIX, or the absolute path of a directory that all nodes mount.
    pub location: String,
    /// Address of an S3 service other than Amazon's [default: AWS_ENDPOINT_URL].
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// Region of the bucket [default: AWS_REGION, or us-east-1].
    #[arg(long)]
    pub region: Option<String>,
    /// File with the key that encrypts the store.
    #[arg(long, value_name = "FILE")]
    pub key_file: PathBuf,
    /// Let each agent use its own AWS variables, or else the role of its host.
    #[arg(long)]
    pub host_credentials: bool,
}

#[derive(Debug, Args)]
pub struct SetStoreArgs {
    #[command(flatten)]
    pub bucket: BucketArgs,
    /// Time between two backups of the state [default: 1m].
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    pub backup_every: Option<Duration>,
    /// How long backups are kept. Deleted data stays in the store for as long [default: 24h].
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    pub keep_backups: Option<Duration>,
    #[command(flatten)]
    pub change: Change,
}

/// Arguments of `store restore`.
#[derive(Debug, Args)]
pub struct StoreRestoreArgs {
    #[command(flatten)]
    pub bucket: BucketArgs,
    /// List the backups that the key opens, and restore nothing.
    #[arg(long, conflicts_with_all = ["yes", "trial", "backup"])]
    pub list: bool,
    /// The cluster, if several in the store have this key.
    #[arg(long, value_name = "ID")]
    pub cluster: Option<domain::ClusterId>,
    /// The backup to restore [default: the newest].
    #[arg(long, value_name = "ID")]
    pub backup: Option<domain::BackupId>,
    /// Data directory of the new node.
    #[arg(
        long,
        value_name = "DIR",
        env = "FPAGENT_DATA_DIR",
        required_unless_present = "list"
    )]
    pub data_dir: Option<PathBuf>,
    /// Name of the new node. It may be that of a lost one.
    #[arg(long, required_unless_present = "list")]
    pub name: Option<String>,
    /// Address that the new node's agent listens on.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "list")]
    pub listen: Option<String>,
    /// Address at which other nodes reach the new agent [default: the address of --listen].
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Keep the certificates, API keys and shares of users, although the backup lacks later revocations.
    #[arg(long)]
    pub keep_certificates: bool,
    /// Revoke all certificates and API keys of users, which is the default.
    #[arg(long, conflicts_with = "keep_certificates")]
    pub revoke_certificates: bool,
    /// Keep the egress policies, limits and exposed ports of the backup. By default they deny everything until they are set again.
    #[arg(long)]
    pub keep_network: bool,
    /// Restore, and take the store over from the old cluster.
    #[arg(long)]
    pub yes: bool,
    /// Take the store over although a node of the old cluster answers.
    #[arg(long, requires = "yes")]
    pub force: bool,
    /// Restore a cluster that only reads the store. The old cluster can keep running.
    #[arg(long, conflicts_with = "yes")]
    pub trial: bool,
}
