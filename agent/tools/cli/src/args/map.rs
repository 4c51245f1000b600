//! Arguments of `map` and `maps`.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::{
    Change,
    common::{label, request_id, timeout},
    fork::ConstraintArgs,
    volume::ForkVolumeArgs,
};

/// Help of `map`.
pub const MAX_ITEMS: u32 = 1_000_000;

pub const MAP_EXAMPLES: &str = "\
Examples:
  fpagent map demo -n 100 --spread -- sh -c 'run-shard $FP_INDEX $FP_COUNT'
  fpagent map @warm --input urls.txt --spread -o json -- ./fetch > results.jsonl
  fpagent map @db -n 20 --collect /var/log/test.xml --into results -- ./test.sh
  fpagent map demo -n 100 --volume /out=results -- sh -c './render >/out/$FP_INDEX'
  fpagent map demo -n 1000 --spread --detach --name nightly -- ./test
  fpagent map demo -n 100 --reduce 'jq -s \"map(.stdout | tonumber) | add\"' -- ./count

Each item gets its own fork, and all forks start from the same snapshot. The fork is
deleted when its program ends. Results are printed as they arrive, with the item's number
before each line; -o json prints one object per line. If a fork or its host fails, the
item is repeated, so a program may run more than once; only one result counts. A program
that ends with an exit code other than 0 is not repeated.

The exit code is 0 if all programs ended with 0. The forks are kept by a lease that this
command renews. If the command is lost, they are deleted after the time of --lease.

With --detach, the command prints the id of the map and returns, and a node of the cluster
runs the map with the rights of the caller's certificate. If that node is lost or drained,
another one continues. `fpagent maps results ID` prints the results, on any node. Limits
of such a map: 10,000 items, 512 KiB of input, and of the programs' output 64 KiB for each
stream and 4 MiB in total.";

/// Help of `maps`.
pub const MAPS_EXAMPLES: &str = "\
Examples:
  id=$(fpagent map demo -n 1000 --spread --detach -- ./test)
  fpagent maps ls
  fpagent maps results $id -o json > results.jsonl
  fpagent maps wait $id
  fpagent maps cancel $id
  fpagent maps rm $id

A finished map is deleted with its results after a day, or after the time of
`map --keep-for`.";

/// Arguments of `map`.
#[derive(Debug, Args)]
pub struct MapArgs {
    /// VM to fork, or a snapshot: VM@SNAPSHOT or @SNAPSHOT.
    #[arg(value_parser = crate::project::vm_name)]
    pub source: String,
    /// Number of items. Each program finds its item, 0 to N-1, in FP_INDEX, and N in FP_COUNT.
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_ITEMS)),
          required_unless_present = "input")]
    pub count: Option<u32>,
    /// File with one item per line, or - for standard input. Each program reads its line from
    /// standard input. At most 1,000,000 lines and 256 MiB.
    #[arg(long, value_name = "FILE", conflicts_with = "count")]
    pub input: Option<PathBuf>,
    /// Number of items that run at once [default: all, at most 64].
    #[arg(long, value_name = "P", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub parallel: Option<u32>,
    /// Name or number of the node for the forks [default: the node that has the source].
    #[arg(
        long,
        value_name = "NODE",
        default_value = "",
        hide_default_value = true
    )]
    pub node: String,
    /// Spread the forks evenly over all suitable nodes.
    #[arg(long, conflicts_with = "node")]
    pub spread: bool,
    #[command(flatten)]
    pub constraints: ConstraintArgs,
    #[command(flatten)]
    pub policy: super::egress::EgressArgs,
    #[command(flatten)]
    pub volumes: ForkVolumeArgs,
    /// Environment variable for the programs; repeatable.
    #[arg(long, short, value_name = "NAME=VALUE", value_parser = label)]
    pub env: Vec<(String, String)>,
    /// Name or number of the user that runs the programs.
    #[arg(long, short, default_value = "root")]
    pub user: String,
    /// How often to repeat an item whose fork or host failed.
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub retries: u32,
    /// Time after which the forks are deleted if this command is lost, 10s to 24h.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = timeout)]
    pub lease: Duration,
    /// File or directory to copy out of each fork when its program has ended, with any exit code.
    #[arg(long, value_name = "PATH", requires = "into")]
    pub collect: Option<OsString>,
    /// Local directory for the collected files. Those of an item go to DIR/INDEX/.
    #[arg(long, value_name = "DIR", requires = "collect")]
    pub into: Option<PathBuf>,
    /// Shell command to run in one more fork when all items ended with 0. It reads the results, in
    /// the format of -o json, from standard input.
    #[arg(long, value_name = "COMMAND")]
    pub reduce: Option<String>,
    /// Run the map in the cluster, print its id, and return.
    #[arg(long)]
    pub detach: bool,
    /// Name of the map, unique among the maps of its owner.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true,
        requires = "detach"
    )]
    pub name: String,
    /// Time to keep the finished map and its results, at most 10 days [default: 24h].
    #[arg(long, value_name = "TIME", value_parser = timeout, requires = "detach")]
    pub keep_for: Option<Duration>,
    /// Id of this request, which makes the command safe to repeat with --detach: requests with the
    /// same id are carried out once [default: a new id].
    #[arg(long, value_name = "ID", value_parser = request_id, requires = "detach")]
    pub request_id: Option<String>,
    /// Program to run, with its arguments.
    #[arg(required = true, last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl MapArgs {
    /// Returns the program and its arguments as bytes.
    pub fn argv(&self) -> Vec<Vec<u8>> {
        let words = self.command.iter().cloned();
        words.map(OsString::into_vec).collect()
    }

    /// Returns the environment variables as NAME=VALUE.
    pub fn settings(&self) -> Vec<String> {
        let env = self.env.iter();
        env.map(|(name, value)| format!("{name}={value}")).collect()
    }
}

/// Subcommands of `maps`.
#[derive(Debug, Subcommand)]
pub enum MapsCommand {
    /// List maps.
    #[command(after_help = "Examples:\n  fpagent maps ls\n  fpagent maps ls -o json")]
    Ls,
    /// Show one map: its progress, the node that runs it, and what it waits for.
    #[command(after_help = "Examples:\n  fpagent maps show nightly")]
    Show {
        /// Name, OWNER/NAME or id of the map.
        map: String,
    },
    /// Print the results of a map, from the first on, as they arrive. Ends with the exit code that
    /// `map` would have.
    #[command(after_help = "\
Examples:
  fpagent maps results nightly
  fpagent maps results nightly -o json > results.jsonl

You can interrupt this command and start it again, on any node: the map continues. The
exit code is 0 if all programs ended with 0. It is 1 if one did not, or if the map failed
or was cancelled. With --reduce, it is the exit code of that command.")]
    Results {
        /// Name, OWNER/NAME or id of the map.
        map: String,
    },
    /// Wait for the end of a map. Ends with the same exit code as `results`.
    #[command(after_help = "Examples:\n  fpagent maps wait nightly && fpagent maps rm nightly")]
    Wait {
        /// Name, OWNER/NAME or id of the map.
        map: String,
    },
    /// Cancel a map and delete its forks. Results so far are kept.
    #[command(after_help = "Examples:\n  fpagent maps cancel nightly")]
    Cancel {
        /// Name, OWNER/NAME or id of the map.
        map: String,
        #[command(flatten)]
        change: Change,
    },
    /// Delete maps with their results.
    #[command(
        after_help = "Examples:\n  fpagent maps rm nightly\n  fpagent maps rm nightly --force"
    )]
    Rm {
        /// Names, OWNER/NAME or ids of the maps.
        #[arg(required = true, value_name = "MAP")]
        maps: Vec<String>,
        /// Also delete running maps, after cancelling them.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
}
