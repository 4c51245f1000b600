//! Arguments of `log` and `diff`.

use clap::Args;

pub const LOG_EXAMPLES: &str = "\
Examples:
  fpagent log web-1
  fpagent log @golden -o json

The list goes back to the image. Steps without an id are what an imported snapshot says
about its past.";

pub const DIFF_EXAMPLES: &str = "\
Examples:
  fpagent diff web-1
  fpagent diff web-1 web-2
  fpagent diff @golden web-1 /etc -p

Two temporary forks without a network do the reading, so neither side changes.";

#[derive(Debug, Args)]
pub struct DiffArgs {
    /// VM or @SNAPSHOT. Without B, it is compared with the snapshot that it comes from.
    #[arg(value_name = "A")]
    pub first: String,
    /// The later side.
    #[arg(value_name = "B")]
    pub second: Option<String>,
    /// Compare only this file or folder. Begins with a slash.
    pub path: Option<String>,
    /// Also show the changed lines of text files.
    #[arg(short, long)]
    pub patch: bool,
}
