//! `fpagent recover`: lets a node continue as the only voter after the quorum was lost, or follow
//! such a node. Works on the disk only.

use std::path::Path;

use serde::Serialize;
use trust::identity::DataDir;
use ulid::Ulid;

use crate::{offline::StoppedNode, views::recovery::HeldView};
use cli::{args::recovery::RecoverArgs, context::Context};
use client::failure::Failure;

/// The result of `recover`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Recovered<'a> {
    /// State of the node before; absent if its log cannot be read.
    had: Option<&'a HeldView>,
    /// True if the directory was changed.
    done: bool,
    /// The node's incarnation of the cluster after the command.
    incarnation: String,
}

const NOT_DONE: &str = "nothing was changed; read the above, and add --yes to do it";

pub(crate) fn run(context: &Context, args: RecoverArgs) -> Result<(), Failure> {
    let mut node = StoppedNode::open(DataDir::new(&args.data_dir))?;
    match args.follow {
        Some(incarnation) => follow(context, &args, &mut node, incarnation),
        None => continue_alone(context, &args, &mut node),
    }
}

/// Prints the next steps after a node has become the only voter.
pub(super) fn say_what_is_next(
    context: &Context,
    data_dir: &Path,
    incarnation: Ulid,
) -> Result<(), Failure> {
    context.say(format_args!(
        "  start it             systemctl start fpagent, or fpagent run --data-dir {} with its usual options",
        data_dir.display()
    ))?;
    context.say(format_args!(
        "  on remaining nodes   fpagent recover --data-dir DIR --follow {incarnation} --yes"
    ))?;
    context.say(
        "  remove lost nodes    fpagent node rm NODE --force; never start them with their old directories",
    )
}

fn continue_alone(
    context: &Context,
    args: &RecoverArgs,
    node: &mut StoppedNode,
) -> Result<(), Failure> {
    let stored = node.inspect()?;
    let view = HeldView::new(&node.identity, &stored);
    let allowed = node.may_continue_alone(&stored);

    if let (Ok(()), true) = (&allowed, args.yes) {
        let incarnation = node.continue_alone(&stored)?;
        if !context.for_people() {
            return print_data(context, Some(&view), true, incarnation);
        }
        context.lines(&view.lines())?;
        context.say(format_args!(
            "\n{} is the only voter of the cluster from now on, with the state above.",
            view.name
        ))?;
        say_what_is_next(context, &args.data_dir, incarnation)?;
        return context.say("  let others join      fpagent token create");
    }

    if !context.for_people() {
        print_data(context, Some(&view), false, node.identity.incarnation)?;
    } else {
        context.lines(&view.lines())?;
        if allowed.is_ok() {
            context.say(format_args!("\n{}", WARNING.replace("NODE", &view.name)))?;
        }
    }
    allowed?;
    Err(Failure::refused(
        format!("{} would become the only voter", view.name),
        NOT_DONE,
    ))
}

const WARNING: &str = "\
With --yes, NODE becomes the only voter of its cluster, with the state above.
  Do it only if most voters are lost for good. A majority that still runs would be a separate cluster from then on.
  Do it on the node with the newest log: the greater term, then the greater index. Changes that only other nodes have
  are lost, even if they were acknowledged. Entries that were not known to be committed count as committed.
  The last changes may be lost: new VMs, snapshots and images (they stay on their nodes, unknown to the cluster),
  deletions, and revoked certificates (see `fpagent cert ls`). Join tokens are lost in any case.
  Never start the other voters as they are: remaining ones must follow (--follow), or be emptied and join anew.";

fn follow(
    context: &Context,
    args: &RecoverArgs,
    node: &mut StoppedNode,
    incarnation: Ulid,
) -> Result<(), Failure> {
    // Only for the output: a node whose log cannot be read may follow, too.
    let stored = node.inspect();
    let view = stored
        .as_ref()
        .ok()
        .map(|stored| HeldView::new(&node.identity, stored));
    let name = node.identity.name.clone();
    if context.for_people() {
        match (&view, stored) {
            (Some(view), _) => context.lines(&view.lines())?,
            (None, Err(error)) => context.say(Failure::from(error).message())?,
            (None, Ok(_)) => {}
        }
    }

    if !args.yes {
        if context.for_people() {
            context.say(format_args!(
                "\nWith --yes, {name} follows the incarnation {incarnation}. Changes that only its own log has are \
                 lost.\nIts VMs stay, even those that the cluster does not know."
            ))?
        } else {
            print_data(context, view.as_ref(), false, node.identity.incarnation)?
        }
        return Err(Failure::refused(
            format!("{name} would follow {incarnation}"),
            NOT_DONE,
        ));
    }

    node.follow(incarnation)?;
    if !context.for_people() {
        return print_data(context, view.as_ref(), true, incarnation);
    }
    context.say(format_args!(
        "\n{name} follows the incarnation {incarnation}."
    ))?;
    context.say(format_args!(
        "  start it            systemctl start fpagent, or fpagent run --data-dir {} with its usual options",
        args.data_dir.display()
    ))
}

fn print_data(
    context: &Context,
    had: Option<&HeldView>,
    done: bool,
    incarnation: Ulid,
) -> Result<(), Failure> {
    context.data(&Recovered {
        had,
        done,
        incarnation: incarnation.to_string(),
    })
}
