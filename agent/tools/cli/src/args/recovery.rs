//! Arguments of `recover`, `backup` and `restore`, and the help of `store restore`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use ulid::Ulid;

/// Help of `recover`.
pub const RECOVER_EXAMPLES: &str = "\
Examples:
  fpagent recover --data-dir /var/lib/fpagent          # print the state of this node only
  fpagent recover --data-dir /var/lib/fpagent --yes    # continue with this node as the only voter
  fpagent recover --data-dir /var/lib/fpagent --follow 01J9ZK3A7Q8T4W0000000000AB --yes

Use this command when most voters are lost for good. Stop all agents first; VMs keep
running. Run `fpagent recover` on every remaining node, and choose the one with the newest
log: the greatest term, then the greatest index. Run it there with --yes. On the other
nodes, run the command that it then prints. For details, see docs/recovery.md.";

/// Help of `backup`.
pub const BACKUP_EXAMPLES: &str = "\
Examples:
  fpagent backup /var/backups/cluster.fpbackup
  fpagent backup --with-authority /root/cluster.fpbackup
  fpagent backup - | ssh elsewhere 'cat > cluster.fpbackup'
  fpagent backup check /var/backups/cluster.fpbackup

A backup contains the cluster's state: nodes, VMs, snapshots, images and certificates. It
does not contain the disks and the memory of VMs, which stay on their nodes.";

/// Help of `restore`.
pub const RESTORE_EXAMPLES: &str = "\
Examples:
  fpagent restore cluster.fpbackup --data-dir /var/lib/fpagent        # change nothing
  fpagent restore cluster.fpbackup --data-dir /var/lib/fpagent --yes  # on this node
  fpagent restore cluster.fpbackup --data-dir /var/lib/fpagent --name host-x \\
      --listen 10.0.0.9:7400  # on a new host

Stop all agents first. Other remaining nodes then run `fpagent recover --follow`. VMs that
are newer than the backup keep running. For details, see docs/recovery.md.";

/// Help of `store restore`.
pub const STORE_RESTORE_EXAMPLES: &str = "\
Examples:
  fpagent store restore s3://acme/forkypig --key-file store.key --list
  fpagent store restore s3://acme/forkypig --key-file store.key \\
      --data-dir /var/lib/fpagent --name host-a --listen 10.0.0.1:7400 --yes

Run it on one new host, start its agent, and let the other hosts join. Without --yes or
--trial, it only says what it would restore. For details, see docs/recovery.md.";

/// Arguments of `recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the node. Its agent must be stopped.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Follow the recovered or restored node with this incarnation. Changes that only this node's
    /// log contains are lost.
    #[arg(long, value_name = "INCARNATION")]
    pub follow: Option<Ulid>,
    /// Carry out the recovery. Without this option, nothing changes.
    #[arg(long)]
    pub yes: bool,
}

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    /// Subcommands of `backup`.
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// File for the backup, or `-` for standard output.
    ///
    /// Only its owner can read the file. An existing file is replaced once the backup is complete.
    #[arg(required = true, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Include the private key of the certificate authority.
    ///
    /// Without the key, a restore needs the data directory of a remaining node. Keep such a backup
    /// secret: with the key, anyone can create valid certificates.
    #[arg(long)]
    pub with_authority: bool,
}

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Check a backup, and print what it contains.
    #[command(
        after_help = "Examples:\n  fpagent backup check cluster.fpbackup\n  fpagent backup check - < cluster.fpbackup"
    )]
    Check {
        /// Backup file, or `-` for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup file, or `-` for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Data directory of an existing node, or of the new one.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Name of the new node; must differ from those of all nodes in the backup.
    #[arg(long, requires = "listen")]
    pub name: Option<String>,
    /// Address that the new node's agent listens on.
    #[arg(long, value_name = "HOST:PORT", requires = "name")]
    pub listen: Option<String>,
    /// Address at which other nodes reach the new agent [default: the address of --listen].
    #[arg(long, value_name = "HOST:PORT", requires = "name")]
    pub advertise: Option<String>,
    /// Directory with the authority's key, if the backup has none: `certs` in the data directory of
    /// a remaining node. Only for a new node.
    #[arg(long, value_name = "DIR", requires = "name")]
    pub authority: Option<PathBuf>,
    /// Keep the user certificates and the shares that were valid at the time of the backup.
    ///
    /// By default all of them are revoked, because the backup does not contain later revocations. A node whose own log is newer
    /// than the backup takes the shares from there.
    #[arg(long)]
    pub keep_certificates: bool,
    /// Keep the egress policies, limits and exposed ports of the backup.
    ///
    /// By default they deny everything until they are set again, because they may have been narrowed after the backup. A
    /// node whose own log is newer than the backup takes them from there.
    #[arg(long)]
    pub keep_network: bool,
    /// Restore into the directory of an existing node. Without this option, nothing changes there.
    #[arg(long)]
    pub yes: bool,
}
