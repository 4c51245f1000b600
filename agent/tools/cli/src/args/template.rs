//! Arguments of `template`.

use clap::Subcommand;

pub const TEMPLATE_EXAMPLES: &str = "\
Examples:
  fpagent template ls
  fpagent template tag api:v2 api:stable
  fpagent fork @api:stable
  fpagent snapshot replicate api:stable --all-nodes    # instead of two
  fpagent template builds

E2B's clients build templates with Template.build. Every command that takes a snapshot also takes NAME:TAG.";

#[derive(Debug, Subcommand)]
pub enum TemplateCommand {
    /// List the templates with their tags. Every named snapshot is one, with the tag `default`.
    #[command(after_help = "Examples:\n  fpagent template ls")]
    Ls,
    /// Move a tag to a snapshot. Its prepared forks move along.
    #[command(after_help = "Examples:\n  fpagent template tag api:v2 api:stable")]
    Tag {
        /// Name, tag or id of the snapshot.
        snapshot: String,
        /// The new tag.
        #[arg(value_name = "NAME[:TAG]")]
        tag: String,
    },
    /// Remove one tag of a template, or all. A snapshot without tags is deleted with its last fork.
    #[command(after_help = "Examples:\n  fpagent template rm api:v1\n  fpagent template rm api")]
    Rm {
        /// The template.
        #[arg(value_name = "[OWNER/]NAME[:TAG]")]
        template: String,
    },
    /// List the builds.
    #[command(after_help = "Examples:\n  fpagent template builds")]
    Builds,
    /// Print the log of a build. Ends with an error if the build has failed.
    #[command(after_help = "Examples:\n  fpagent template logs 01JB2 --follow")]
    Logs {
        /// The build's id or its beginning, or the id that E2B's client has printed.
        #[arg(value_parser = build_id)]
        build: String,
        /// Keep printing until the build ends.
        #[arg(short, long)]
        follow: bool,
    },
    /// End a build and delete its VMs. Its finished steps stay in the cache.
    #[command(after_help = "Examples:\n  fpagent template cancel 01JB2")]
    Cancel {
        /// The build's id or its beginning, or the id that E2B's client has printed.
        #[arg(value_parser = build_id)]
        build: String,
    },
}

fn build_id(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(domain::BuildId::from_uuid(text).map_or_else(|| text.to_owned(), |id| id.to_string()))
}
