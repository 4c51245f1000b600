//! The commands to a VM's task.

use std::{io, os::fd::OwnedFd, sync::Arc, time::Duration};

use common::host::devices::binding::BindError;
use domain::{HostDevice, ImageId};
use helpers::fence::FenceError;
use os::{priority::RaisedPriority, process::ProcessId};
use qemu::{
    checksum::{CheckedStream, StreamRef},
    layer_disk::AppLayerDisk,
    machine::{
        Delivery, Launch, MachineError,
        capture::{CaptureError, CaptureRequest, Captured, Expected, PageOut, PrepareRequest},
    },
    memory_slots::Grant,
    names::{DiskLayerName, StreamName, VmName},
    screen::InputEvent,
};
use storage::Storage;
use tokio::{net::UnixStream, sync::oneshot, time::Instant};

use super::{starter::Starter, status::Throttle};

/// What a guest gets before it boots.
#[derive(Debug)]
pub struct BootAttachments {
    /// The image below its disk.
    pub image: ImageId,
    /// Fetches the files of that image which are missing or damaged.
    pub storage: Arc<Storage>,
    /// What the VM loads instead of booting its kernel.
    pub starter: Option<Arc<Starter>>,
    /// The files of its layers.
    pub layer_disk: AppLayerDisk,
    /// Its devices. The firmware reserves addresses only for devices that it finds.
    pub devices: Vec<HostDevice>,
    /// Installs the guest agent on its disk.
    pub installer: Option<qemu::machine::Rescue>,
}

/// What the guest of a loaded process does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterLoad {
    /// The guest stays paused.
    Pause,
    /// The guest runs.
    Run,
    /// The guest runs, as a VM that has moved here from another node.
    Arrive,
}

impl AfterLoad {
    /// `Pause` if `paused` is true, else `Run`.
    pub fn unless_paused(paused: bool) -> Self {
        if paused { Self::Pause } else { Self::Run }
    }
}

/// The reason why a command to a VM failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The VM has no process.
    #[error("it has no process")]
    NoProcess,
    /// The VM has a process.
    #[error("it has a process")]
    HasProcess,
    /// The VM's guest runs already.
    #[error("it runs already")]
    Runs,
    /// The VM's guest does not run.
    #[error("it is not running")]
    NotRunning,
    /// An action on the process or its files failed.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The VM may not run here now.
    #[error(transparent)]
    Fenced(#[from] FenceError),
    /// The host cannot give up the device with this address.
    #[error("device {0}")]
    Device(String, #[source] BindError),
    /// The VM's folder cannot be deleted.
    #[error("cannot delete the VM's directory")]
    Folder(#[source] io::Error),
}

/// Why a guest is shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownReason {
    /// A user or the guest has asked for it.
    Requested,
    /// The host is going down. The next agent boots the VM.
    Host,
}

/// A command to a VM's task.
#[derive(Debug)]
pub enum VmCommand {
    /// Boot the VM from its disk.
    Boot {
        /// How to start the process.
        launch: Box<Launch>,
        /// How long the guest may take until it reports that it is ready.
        timeout: Duration,
        /// Layers and devices.
        equipment: BootAttachments,
    },
    /// Record that the VM could not be started.
    CannotStart {
        /// Number of the boot.
        boot: u64,
        problem: String,
        obstacle: Option<qemu::exits::Obstacle>,
    },
    /// Start the VM from a snapshot.
    Restore {
        /// How to start the process.
        launch: Box<Launch>,
        /// The snapshot's stream.
        stream: StreamRef,
        /// The files of the VM's layers.
        layer_disk: AppLayerDisk,
        /// True if the VM stays paused after the start.
        paused: bool,
    },
    /// Pause the guest.
    Pause,
    /// Resume the guest.
    Resume,
    /// Let the guest shut down, and kill the process if it does not.
    Stop(ShutdownReason),
    /// Kill the process.
    Kill,
    /// Kill the process, because a file that it uses will never arrive.
    LoseFiles { problem: String },
    /// Shut the guest down at its own request, with this exit code.
    Exit(i32),
    /// Kill the process and end the task. Only files are left.
    Destroy,
    /// As [`VmCommand::Destroy`], for a process that takes the VM's place. The answer comes as soon as the old guest
    /// can no longer run and the VM's folder is gone, while the kernel is still removing the old process.
    Replace {
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Kill the process, because the VM's state is saved in a snapshot.
    EndSuspended {
        /// Answered when the VM has no process.
        done: oneshot::Sender<()>,
    },
    /// Freeze the layers of the disk of a VM without a process. The VM must not be started in the meantime.
    FreezeDisk {
        /// Name of the new layer for later writes. Must never have been used.
        layer: DiskLayerName,
        /// Size of the disk in bytes.
        disk_bytes: u64,
        /// Answered with the frozen layers, the newest first. `None` if the VM has never run here.
        done: oneshot::Sender<Result<Option<Vec<DiskLayerName>>, CommandError>>,
    },
    /// Hold a running guest because memory is short, or let it continue.
    Throttle(Throttle),
    /// Move a part of the guest's memory to disk.
    PageOut {
        /// Disk space that must stay free, bytes.
        disk_reserve: u64,
        done: oneshot::Sender<Result<PageOut, CaptureError>>,
    },
    /// Grow the disk of a running guest.
    GrowDisk {
        /// New size of the disk in bytes.
        disk_bytes: u64,
        /// Answered when QEMU has notified the guest.
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Tell what a guest with maxima may use.
    Grant {
        /// The command fails if the VM has another process by now.
        process: ProcessId,
        /// Replaces the grant first.
        new: Option<Grant>,
        done: oneshot::Sender<Result<Grant, CommandError>>,
    },
    /// Limit a guest with maxima to the time of its processors.
    LimitCpus {
        cpus: u32,
        /// The VM's own limit, percent of one processor.
        own_percent: Option<u32>,
        /// Answered with false if the host cannot enforce the limit.
        done: oneshot::Sender<Result<bool, CommandError>>,
    },
    /// Change the files of the VM's layers.
    SetLayerDisk {
        /// All files.
        layer_disk: AppLayerDisk,
        /// Answered when the guest can read them.
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Put the window for volumes on the disk for layers.
    OpenWindow {
        /// Answered with the window's file, if the VM has that disk.
        done: oneshot::Sender<Result<Option<std::fs::File>, CommandError>>,
    },
    /// Plug devices of the host in.
    Plug {
        /// All devices of the VM.
        devices: Vec<HostDevice>,
        /// Answered with false if they were plugged in already.
        done: oneshot::Sender<Result<bool, CommandError>>,
    },
    /// Tell whether devices of the host are plugged in.
    HasDevices {
        done: oneshot::Sender<Result<bool, CommandError>>,
    },
    /// Unplug all devices of the host.
    Unplug {
        /// Answered when the guest has ejected them.
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Write the screen's picture to a file.
    DumpScreen {
        done: oneshot::Sender<Result<std::fs::File, CommandError>>,
    },
    /// Open a connection to the screen's VNC server.
    ConnectViewer {
        done: oneshot::Sender<Result<UnixStream, CommandError>>,
    },
    /// Send as many events as fit into the keyboard's queue, unless the guest is busy.
    SendInput {
        events: Vec<InputEvent>,
        done: oneshot::Sender<Result<Delivery, CommandError>>,
    },
    /// Release all keys and buttons.
    ReleaseInput,
    /// Start a process that waits for a stream.
    Prestart {
        /// How to start the process.
        launch: Box<Launch>,
        /// Answered when the process waits.
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Load a stream into the waiting process.
    Load {
        stream: CheckedStream,
        /// Answered when the stream is loaded.
        done: oneshot::Sender<Result<(), CommandError>>,
    },
    /// Turn a loaded process into the VM `name`, and start its guest unless it must stay paused.
    Go {
        name: VmName,
        /// Number of the VM's boot.
        boot: u64,
        /// What the guest does next.
        then: AfterLoad,
        /// The files of the VM's layers.
        layer_disk: AppLayerDisk,
        /// Answered with the time at which the guest started.
        done: oneshot::Sender<Result<Instant, CommandError>>,
    },
    /// Return the socket to the VM's network card in its group's network.
    GroupEnd {
        /// Answered with the socket and the process id.
        done: oneshot::Sender<Result<(OwnedFd, u32), CommandError>>,
    },
    /// Tell which files a capture will refer to.
    Expect {
        /// Answered at once. The VM has priority over other guests while the caller keeps the second value.
        done: oneshot::Sender<Result<(Expected, RaisedPriority), CaptureError>>,
    },
    /// Prepare a capture.
    Prepare(PrepareRequest),
    /// Discard the preparations for this snapshot.
    Unprepare(StreamName),
    /// Store the working set for the snapshot that was just captured.
    SaveWorkingSet(StreamName),
    /// Map the pages that a ready fork will probably touch.
    Prefault,
    Capture {
        request: CaptureRequest,
        /// Answered when the snapshot's files are written.
        done: oneshot::Sender<Result<Captured, CaptureError>>,
    },
}

impl VmCommand {
    /// True for the reconciler's actions on a VM that stays. They have no answer: the VM is busy until they are done.
    pub fn is_action(&self) -> bool {
        matches!(
            self,
            Self::Boot { .. }
                | Self::CannotStart { .. }
                | Self::Restore { .. }
                | Self::Pause
                | Self::Resume
                | Self::Stop(_)
                | Self::Kill
        )
    }
}
