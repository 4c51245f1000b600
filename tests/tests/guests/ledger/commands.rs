//! Says for each command of `fpagent` what it may do to a guest's records.

use std::collections::BTreeSet;

use clap::{Command, CommandFactory as _};

/// The ledger runs these. All keep every record, except as the model in [`super::steps`] says.
pub const RUN: &str = "checkpoints off, checkpoints on, exec, fork, image commit, image import, node drain, node uncordon, \
    prune, run, snapshot create, snapshot export, snapshot import, snapshot tag, undo, vm create, vm move, vm pause, \
    vm reset, vm resize, vm restart, vm resume, vm sleep, vm start, vm stop, vm suspend";

/// These can end, move or copy a guest, but need what the ledger lacks: a registry, a store, a group, a device, a worktree, or
/// a host that never returns. They use the mechanisms of the commands in [`RUN`], and have their own tests.
const NEED_MORE: &str = "dev, device reclaim, group fork, image build, node leave, pull, push, recover, restore, \
    store restore, vm protect";

/// Users name with these what is to be deleted, now or later.
const DELETE: &str = "group rm, image rm, keep, layer rm, layer unmount, lease end, maps cancel, maps rm, node rm, \
    snapshot rm, template rm, vm rm, volume rm";

/// These end only guests that they have started for themselves.
const USE_OWN_GUESTS: &str =
    "apply, bench, bisect, diff, layer build, map, quickstart, template cancel";

/// These neither end nor copy a guest. `mcp` only passes on calls that have a command of their own.
const LEAVE_GUESTS_ALONE: &str = "authority finish, authority replace, authority show, backup, backup check, cert create, \
    cert ls, cert revoke, completion, console, cp, device ls, device release, df, doctor, events, forward, group ls, \
    group show, image ls, image replicate, image set, image show, init, input, join, key create, key ls, key revoke, \
    layer diff, layer ls, layer mount, layer replicate, layer show, lease create, lease ls, lease renew, limit isolation, \
    limit ls, limit rm, limit set, log, login, logout, logs, maps ls, maps results, maps show, maps wait, mcp, node cordon, \
    node label, node ls, node show, op cancel, op ls, op show, open, quota ls, quota rm, quota set, quota show, screenshot, \
    secret create, secret ls, secret rm, share, snapshot ls, snapshot ready, snapshot replicate, snapshot show, ssh, \
    ssh-config, status, store check, store copies, store set, store show, store sync, store unset, template builds, \
    template logs, template ls, template tag, token create, token ls, token revoke, top, tree, unshare, vm connections, \
    vm egress, vm expose, vm ls, vm show, vm wait, vnc, volume create, volume ls, volume resize, volume show";

/// The commands that users can run, such as `vm stop`.
fn commands_below(parent: &Command) -> Vec<String> {
    let mut names = Vec::new();
    for command in parent.get_subcommands().filter(|one| !one.is_hide_set()) {
        let name = command.get_name();
        if !command.is_subcommand_required_set() {
            names.push(name.to_owned());
        }
        let below = commands_below(command).into_iter();
        names.extend(below.map(|below| format!("{name} {below}")));
    }
    names
}

#[test]
fn every_command_is_classified() {
    let classes = [RUN, NEED_MORE, DELETE, USE_OWN_GUESTS, LEAVE_GUESTS_ALONE];
    let mut commands = BTreeSet::from_iter(commands_below(&cli::args::Cli::command()));
    for name in classes.iter().flat_map(|class| class.split(", ")) {
        assert!(
            commands.remove(name),
            "`{name}` is no command, or is in two classes"
        );
    }
    assert!(
        commands.is_empty(),
        "add {commands:?} to a class in this file, and give the ledger a step for each that can end or copy a guest"
    );
}
