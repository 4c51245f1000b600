//! The gRPC code, the machine-readable reason and the hint for each error.

use domain::{ObjectKind, OperationId, Problem, Rejection};
use guest::channel::mux::Broken;
use proto::v1::Reason;
use raft::node::ProposeError;
use tonic::Code;
use vms::{
    command::CommandError,
    guest::{AtRest, GuestUnreachable},
    screen::ScreenError,
};

use super::ApiError;

/// The hint for an event position from which events cannot be read.
const FROM_THE_OLDEST: &str = "read from the oldest event that is kept (--since oldest), and check the current state: \
                               older events are lost";

/// The parts of the gRPC status.
pub(super) struct Answer {
    pub(super) code: Code,
    pub(super) reason: Reason,
    /// The invalid field of the request.
    pub(super) field: Option<String>,
    /// What the user can do.
    pub(super) hint: String,
    /// The operation that is still in progress.
    pub(super) operation: Option<OperationId>,
}

impl Answer {
    fn new(code: Code, reason: Reason, hint: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            field: None,
            hint: hint.into(),
            operation: None,
        }
    }
}

impl ApiError {
    /// Chooses the parts of the gRPC status for this error.
    pub(super) fn answer(&self) -> Answer {
        use Code::*;

        match self {
            Self::Rejected(rejection) => for_rejection(rejection),
            Self::InvalidField { field, .. } => Answer {
                field: Some((*field).to_owned()),
                ..Answer::new(
                    InvalidArgument,
                    Reason::InvalidField,
                    "correct the value and try again",
                )
            },
            Self::Propose(error) => for_proposal(error),
            Self::Read(_) => Answer::new(
                Unavailable,
                Reason::NoQuorum,
                "see `fpagent status`: most of the voters must run and reach each other",
            ),
            Self::VolumeUnavailable(_) => Answer::new(
                Unavailable,
                Reason::NodeOffline,
                "try again; `fpagent volume show` names the volume's node, and `fpagent doctor` checks it",
            ),
            Self::NodeOffline { .. } => Answer::new(
                Unavailable,
                Reason::NodeOffline,
                "start its agent, or choose another node",
            ),

            Self::Pending { operation, .. } => Answer {
                operation: *operation,
                ..Answer::new(
                    DeadlineExceeded,
                    Reason::Pending,
                    match operation {
                        Some(operation) => {
                            format!("see its progress with `fpagent op show {operation}`")
                        }
                        None => "check again later, or use a longer --timeout".to_owned(),
                    },
                )
            },
            Self::WorkFailed(_) => Answer::new(
                Aborted,
                Reason::WorkFailed,
                "the agent's log has the details",
            ),
            Self::NotResumedToStop(cause) => {
                let mut answer = cause.answer();
                answer.hint +=
                    "; or give up its memory and unsaved work with `fpagent vm stop --force`";
                answer
            }
            Self::NodeStays { node, .. } => Answer::new(
                Aborted,
                Reason::WorkFailed,
                format!(
                    "nothing was deleted, and the drain continues: repeat the command, end the drain with `fpagent node \
                     uncordon {node}`, or give the rest up with `fpagent node rm --force {node}`"
                ),
            ),
            Self::ClientFailed(_) => Answer::new(Aborted, Reason::WorkFailed, ""),
            Self::VmFailed { vm, .. } => Answer::new(
                Aborted,
                Reason::WorkFailed,
                format!(
                    "`fpagent logs {vm}` shows its console, and `fpagent vm start {vm}` boots it again"
                ),
            ),
            Self::BootTimeout(_) => Answer::new(
                DeadlineExceeded,
                Reason::BootTimeout,
                "read the VM's console with `fpagent logs`; if the guest only boots slowly, give the image a longer \
                 --boot-timeout",
            ),
            Self::Cancelled => Answer::new(Aborted, Reason::Cancelled, "nothing of it is left"),

            Self::DiskFull(_) => Answer::new(
                ResourceExhausted,
                Reason::DiskFull,
                "free space on the node's disk with `fpagent prune`, or delete what `fpagent df --verbose` lists",
            ),
            Self::NoMemory(_) => Answer::new(
                ResourceExhausted,
                Reason::NoCapacity,
                "stop or delete VMs on the node, use another one, or give its agent a smaller --reserve-memory",
            ),
            Self::Overloaded(_) => Answer::new(
                ResourceExhausted,
                Reason::NoCapacity,
                "try again in a minute, start fewer VMs at once, or add a node",
            ),
            Self::QueueTimeout { .. } | Self::QueueFull => Answer::new(
                ResourceExhausted,
                Reason::NoCapacity,
                "try again later, stop or delete VMs, or add a node; see `fpagent top`",
            ),

            Self::Screen { vm, problem } => for_screen(vm, problem),
            Self::ScreenTimeout { .. } => Answer::new(
                DeadlineExceeded,
                Reason::Pending,
                "look at the screen with `fpagent screenshot`, or use a longer --timeout",
            ),

            Self::HostIncompatible { hint, .. } => {
                Answer::new(FailedPrecondition, Reason::HostUnfit, *hint)
            }
            Self::GuestIncompatible(_) => Answer::new(
                FailedPrecondition,
                Reason::GuestUnfit,
                "another attempt would fail too: change the request or the image",
            ),
            Self::Unsupported(_) => Answer::new(
                Unimplemented,
                Reason::NotSupported,
                "leave out the part that is not supported, or upgrade the agents or the image",
            ),
            Self::BadArchive(_) => Answer::new(
                InvalidArgument,
                Reason::BadImage,
                "export or copy the snapshot again",
            ),
            Self::BadImage(_) => Answer::new(
                InvalidArgument,
                Reason::BadImage,
                "import a valid file of the kind that you named",
            ),
            Self::Guest { vm, problem } => for_guest(vm, problem),
            Self::GuestStarved { .. } => Answer::new(
                Unavailable,
                Reason::GuestUnheard,
                "try again, or run fewer busy VMs on the host; see `fpagent top`",
            ),

            Self::NotAllowed(_) => Answer::new(
                PermissionDenied,
                Reason::NotAllowed,
                "use a key or a certificate with the necessary role; an administrator creates one with `fpagent key \
                 create` or `fpagent cert create`",
            ),
            Self::NodeRemoved(_) => Answer::new(
                PermissionDenied,
                Reason::NodeRemoved,
                "its data directory cannot be used any more: empty it, then join anew with a new token",
            ),
            Self::AuthorityReplaced { hint, .. } => {
                Answer::new(Unauthenticated, Reason::AuthorityReplaced, hint)
            }

            Self::BadPosition(_) => Answer {
                field: Some("since".to_owned()),
                ..Answer::new(InvalidArgument, Reason::BadPosition, FROM_THE_OLDEST)
            },
            Self::PositionOutOfRange(_) => Answer {
                field: Some("since".to_owned()),
                ..Answer::new(OutOfRange, Reason::BadPosition, FROM_THE_OLDEST)
            },
            Self::Store(error) => Answer::new(FailedPrecondition, Reason::WrongState, error.hint()),
            Self::VolumeDiskFull(_) => Answer::new(
                OutOfRange,
                Reason::DiskFull,
                "free space on that disk; `fpagent df` shows what takes it. A higher limit of the volume does not help",
            ),
            Self::Path(error) => {
                let (code, reason) = error.class();
                Answer::new(code, reason, error.hint())
            }
            Self::Internal(_) => Answer::new(Internal, Reason::WorkFailed, "see the agent's log"),
        }
    }
}

fn for_guest(vm: &str, problem: &GuestUnreachable) -> Answer {
    use Code::*;

    match problem {
        GuestUnreachable::AtRest(rest) => Answer::new(
            FailedPrecondition,
            Reason::GuestUnheard,
            wake_hint(vm, *rest),
        ),
        GuestUnreachable::Late => Answer::new(
            DeadlineExceeded,
            Reason::GuestUnheard,
            "the program is ended when the guest runs again; see `fpagent vm show`",
        ),
        GuestUnreachable::Silent => Answer::new(
            FailedPrecondition,
            Reason::GuestUnheard,
            "check that the VM runs and that its image contains fpguest: see `fpagent vm show` and `fpagent \
             logs`",
        ),
        GuestUnreachable::Absent => Answer::new(
            FailedPrecondition,
            Reason::GuestUnheard,
            "copy /usr/share/fpagent/fpguest into the guest, for example with scp, and run `fpguest agent` there \
             as root; see docs/guides/images.md",
        ),
        GuestUnreachable::NotYet => Answer::new(Unavailable, Reason::GuestUnheard, "try again"),
        GuestUnreachable::Unable(_) => Answer::new(
            Unimplemented,
            Reason::NotSupported,
            "use an image with fpguest",
        ),
        GuestUnreachable::Unsound(_) => Answer::new(
            FailedPrecondition,
            Reason::GuestUnheard,
            "use an image with the fpguest of this version",
        ),
        GuestUnreachable::Broken(Broken::Failed(_)) => {
            Answer::new(FailedPrecondition, Reason::GuestUnheard, "")
        }
        GuestUnreachable::Ended => Answer::new(
            Aborted,
            Reason::GuestUnheard,
            format!("`fpagent vm show {vm}` shows its state, unless it was deleted"),
        ),
        GuestUnreachable::Broken(_) => Answer::new(
            Aborted,
            Reason::GuestUnheard,
            "the request has ended; repeat it if the VM still runs",
        ),
    }
}

/// The hint that tells how to make the guest run again.
fn wake_hint(vm: &str, rest: AtRest) -> String {
    match rest {
        AtRest::Paused | AtRest::Suspended => format!("continue it with `fpagent vm resume {vm}`"),
        AtRest::DiskFull => {
            "free space on the host's disk: the guest continues by itself".to_owned()
        }
        AtRest::Stopped => format!("start it with `fpagent vm start {vm}`"),
        AtRest::Failed => {
            format!("`fpagent vm show {vm}` shows the cause; start it with `fpagent vm start {vm}`")
        }
        AtRest::Starting => format!("wait for it with `fpagent vm wait {vm}`"),
    }
}

fn for_rejection(rejection: &Rejection) -> Answer {
    use Code::*;

    match rejection {
        Rejection::InvalidField { field, .. } => Answer {
            field: Some(field.clone()),
            ..Answer::new(
                InvalidArgument,
                Reason::InvalidField,
                "correct the value and try again",
            )
        },
        Rejection::NotFound {
            kind: ObjectKind::Volume,
            ..
        } => Answer::new(
            NotFound,
            Reason::NotFound,
            "list the existing ones with `fpagent volume ls`; name that of another owner as OWNER/NAME",
        ),
        Rejection::NotFound { kind, .. } => Answer::new(
            NotFound,
            Reason::NotFound,
            format!(
                "list the existing ones with `fpagent {}`",
                list_command(*kind)
            ),
        ),
        Rejection::Ambiguous { .. } => Answer::new(
            InvalidArgument,
            Reason::Ambiguous,
            "add the owner to the name (OWNER/NAME), or give more characters of the id",
        ),
        Rejection::NameTaken { .. } => Answer {
            field: Some("name".to_owned()),
            ..Answer::new(AlreadyExists, Reason::NameTaken, "choose another name")
        },
        Rejection::NotOwner {
            kind: ObjectKind::Volume,
            ..
        } => Answer::new(PermissionDenied, Reason::NotAllowed, "ask its owner"),
        Rejection::NotOwner { .. } => Answer::new(
            PermissionDenied,
            Reason::NotAllowed,
            "fork it or one of its snapshots to get your own copy, or ask its owner",
        ),
        Rejection::OverQuota { owner, .. } => Answer::new(
            ResourceExhausted,
            Reason::OverQuota,
            format!(
                "stop or delete something (`fpagent quota show` lists the usage), or ask an administrator to raise \
                 the quota with `fpagent quota set {owner}`"
            ),
        ),
        Rejection::GivenUp { .. } => Answer::new(
            NotFound,
            Reason::NotFound,
            "the cluster cannot restore it; its disk may still be on that node's host",
        ),

        Rejection::InUse {
            kind: ObjectKind::Node,
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::InUse,
            "delete these first, or abandon them with --force",
        ),
        Rejection::InUse {
            kind: ObjectKind::Authority,
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::InUse,
            "start their agents, remove them with `fpagent node rm`, or continue without them with --force",
        ),
        Rejection::InUse {
            kind: ObjectKind::Bucket,
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::InUse,
            "only the store has these: copy them to nodes with `fpagent snapshot replicate` and `fpagent image \
             replicate`, or give them up with --force",
        ),
        Rejection::InUse {
            kind: ObjectKind::Volume,
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::InUse,
            "delete these first, or take the volume from them with --force",
        ),
        Rejection::InUse { .. } => {
            Answer::new(FailedPrecondition, Reason::InUse, "delete these first")
        }
        Rejection::WrongState {
            problem: Problem::Unloadable { .. },
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::HostUnfit,
            "only such a node keeps the guest's processes, and data that it had not written to a disk; see `fpagent \
             doctor` and docs/hosts.md",
        ),
        Rejection::WrongState {
            problem: Problem::CopiesOffline { .. } | Problem::MayRunOffline { .. },
            ..
        } => Answer::new(
            FailedPrecondition,
            Reason::NodeOffline,
            "see `fpagent node ls`",
        ),
        Rejection::WrongState {
            problem: Problem::VolumeReadOnly { .. } | Problem::VolumeNotShared { .. },
            ..
        } => Answer::new(
            PermissionDenied,
            Reason::NotAllowed,
            "its owner grants access with `fpagent share volume`, and writing with --writable",
        ),
        Rejection::WrongState { kind, .. } => Answer::new(
            FailedPrecondition,
            Reason::WrongState,
            format!("see its state with `fpagent {}`", list_command(*kind)),
        ),

        Rejection::NoCapacity { .. } => Answer::new(
            ResourceExhausted,
            Reason::NoCapacity,
            "request less, use --spread or other nodes, free space on these (minus --reserve-memory and \
             --reserve-disk), or add a node; see `fpagent node ls -o wide`",
        ),
        Rejection::TooFewNodes { .. } => Answer::new(
            ResourceExhausted,
            Reason::NoCapacity,
            "ask for fewer copies, uncordon nodes, start their agents, or add a node; see `fpagent node ls`",
        ),

        Rejection::RequestIdReused { .. } => Answer {
            field: Some("requestId".to_owned()),
            ..Answer::new(
                InvalidArgument,
                Reason::RequestIdReused,
                "use a new request id for a new request",
            )
        },
        Rejection::BadToken => Answer::new(
            PermissionDenied,
            Reason::NotAllowed,
            "create a new token with `fpagent token create`",
        ),
    }
}

fn list_command(kind: ObjectKind) -> &'static str {
    match kind {
        ObjectKind::Node => "node ls",
        ObjectKind::Token => "token ls",
        ObjectKind::Image => "image ls",
        ObjectKind::Vm => "vm ls",
        ObjectKind::Snapshot => "snapshot ls",
        ObjectKind::Operation => "op ls",
        ObjectKind::Certificate => "cert ls",
        ObjectKind::Quota => "quota ls",
        ObjectKind::Authority => "authority show",
        ObjectKind::Lease => "lease ls",
        ObjectKind::Group => "group ls",
        ObjectKind::Map => "maps ls",
        ObjectKind::Layer => "layer ls",
        ObjectKind::Device => "device ls",
        ObjectKind::Secret => "secret ls",
        ObjectKind::Template => "template ls",
        ObjectKind::Build => "template builds",
        ObjectKind::Lock => "lease ls",
        ObjectKind::EgressLimit => "limit ls",
        ObjectKind::Bucket => "store show",
        ObjectKind::Volume => "volume ls",
    }
}

fn for_screen(vm: &str, problem: &ScreenError) -> Answer {
    let hint = match problem {
        ScreenError::Missing => "create a VM with --screen 1280x800".to_owned(),
        ScreenError::Gone(_)
        | ScreenError::Command(CommandError::NoProcess | CommandError::NotRunning) => {
            format!("`fpagent vm show {vm}` shows its state; start or resume it")
        }
        ScreenError::KeysUnread | ScreenError::Picture(_) => {
            format!("the guest may hang; `fpagent vm restart {vm}` boots it again")
        }
        ScreenError::Command(_) => {
            return Answer::new(
                Code::Aborted,
                Reason::WorkFailed,
                "the agent's log has the details",
            );
        }
    };
    Answer::new(Code::FailedPrecondition, Reason::WrongState, hint)
}

fn for_proposal(error: &ProposeError) -> Answer {
    if let ProposeError::Feature { .. } = error {
        let hint = "upgrade and start the agents of all nodes, or leave out the option; see `fpagent status`";
        return Answer::new(Code::Unimplemented, Reason::NotSupported, hint);
    }
    let hint = "see `fpagent status`: most of the voters must run and reach each other; you can safely repeat the \
                request with the same request id";
    if error.is_deadline() {
        Answer::new(Code::DeadlineExceeded, Reason::Pending, hint)
    } else {
        Answer::new(Code::Unavailable, Reason::NoQuorum, hint)
    }
}
