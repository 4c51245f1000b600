//! Arguments of `events`.

use clap::Args;

/// Help of `events`.
pub const EVENTS_EXAMPLES: &str = "\
Examples:
  fpagent events
  fpagent events -f
  fpagent events -f --vm demo --kind vm.failed --kind vm.restarting
  fpagent events --since 01J9ZK3A8GQ4W3X7N5T2R6V0YB.8412 -f -o json

The cluster keeps its newest 8,192 events, the same ones on every node. Each event has a
position. --since continues after a position, on any node, without gaps or duplicates.
When its agent is lost, -f continues with another one by itself. -o json prints one object
per line.

Kinds of events, such as vm.failed (`--kind vm` selects all events of VMs):
  vm          created wanted starting running paused stopped failed suspended restarting reset moved stays unready
              shared unshared kept changed deleted
  snapshot    begun ready named unnamed held evicted lost secured warmed shared unshared kept changed deleted
  operation   begun progressed cancelling complete failed
  map         started driven finished cancelled failed deleted
  image       imported held evicted shared unshared changed deleted
  volume      created resized moved lost shared unshared deleted
  node        joined started moved labelled cordoned uncordoned draining drained changed removed
  lease       created ended
  quota       set deleted
  token       created used ended (for administrators)
  certificate issued revoked ended (for administrators)
  cluster     founded upgraded
  authority   spreading renewing finished compromised

There are no events for nodes that go online or offline, because each node decides that
itself: see `fpagent node ls`.";

/// Arguments of `events`.
#[derive(Debug, Clone, Args)]
pub struct EventsArgs {
    /// Keep printing new events.
    #[arg(long, short)]
    pub follow: bool,
    /// Start after this position. `oldest` prints all kept events, `newest` none of them [default:
    /// oldest; with -f: newest].
    #[arg(
        long,
        value_name = "POSITION",
        default_value = "",
        hide_default_value = true
    )]
    pub since: String,
    /// Only events of this VM, its snapshots and its operations. Takes a name or an id, also of a
    /// deleted VM.
    #[arg(long, value_name = "VM", default_value = "", hide_default_value = true, value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Only events of this kind, such as vm or vm.failed; repeatable.
    #[arg(long = "kind", value_name = "KIND")]
    pub kinds: Vec<String>,
}
