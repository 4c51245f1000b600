//! The events of a QEMU process that are used.

use std::time::Duration;

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::commands::JobStatus;

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The guest's processors have stopped.
    Stop {
        /// Time since 1970.
        at: Duration,
    },
    /// The guest's processors run again.
    Resume {
        /// Time since 1970.
        at: Duration,
    },
    /// The machine was shut down or reset.
    Shutdown { reason: ShutdownCause },
    /// The guest has released a device.
    DeviceDeleted {
        /// Name of the device, if it has one.
        device: Option<String>,
    },
    /// The state of a job has changed.
    JobStatusChange {
        /// Name of the job.
        id: String,
        /// Its new state.
        status: JobStatus,
    },
    /// The state of loading a machine has changed.
    Migration {
        /// The new state.
        status: MigrationStatus,
    },
}

/// Why a machine was shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ShutdownCause {
    /// The guest powered off.
    GuestShutdown,
    /// The guest reset itself.
    GuestReset,
    /// The guest's kernel panicked.
    GuestPanic,
    /// Something outside of the guest, such as a signal or a command.
    #[serde(other)]
    Host,
}

/// The state of loading a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MigrationStatus {
    /// The machine is complete.
    Completed,
    /// It could not be loaded.
    Failed,
    /// Loading was ended by a command.
    Cancelled,
    /// Loading continues.
    #[serde(other)]
    Other,
}

/// An event as QEMU sends it.
#[derive(Debug, Deserialize)]
pub(super) struct Sent {
    event: String,
    #[serde(default)]
    data: Value,
    timestamp: Timestamp,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct Timestamp {
    seconds: u64,
    microseconds: u32,
}

/// The used fields of the events with data.
#[derive(Deserialize)]
struct Shutdown {
    reason: ShutdownCause,
}

#[derive(Deserialize)]
struct DeviceDeleted {
    device: Option<String>,
}

#[derive(Deserialize)]
struct JobStatusChange {
    id: String,
    status: JobStatus,
}

#[derive(Deserialize)]
struct Migration {
    status: MigrationStatus,
}

impl Event {
    /// Returns `None` for an event that is not used.
    pub(super) fn read(sent: Sent) -> serde_json::Result<Option<Self>> {
        let at = Duration::from_secs(sent.timestamp.seconds)
            + Duration::from_micros(sent.timestamp.microseconds.into());
        Ok(Some(match sent.event.as_str() {
            "STOP" => Self::Stop { at },
            "RESUME" => Self::Resume { at },
            "SHUTDOWN" => {
                let Shutdown { reason } = data(sent.data)?;
                Self::Shutdown { reason }
            }
            "DEVICE_DELETED" => {
                let DeviceDeleted { device } = data(sent.data)?;
                Self::DeviceDeleted { device }
            }
            "JOB_STATUS_CHANGE" => {
                let JobStatusChange { id, status } = data(sent.data)?;
                Self::JobStatusChange { id, status }
            }
            "MIGRATION" => {
                let Migration { status } = data(sent.data)?;
                Self::Migration { status }
            }
            _ => return Ok(None),
        }))
    }
}

fn data<T: DeserializeOwned>(data: Value) -> serde_json::Result<T> {
    serde_json::from_value(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Option<Event> {
        Event::read(serde_json::from_str(line).unwrap()).unwrap()
    }

    #[test]
    fn events_are_read_as_qemu_sends_them() {
        let time = r#""timestamp": {"seconds": 3, "microseconds": 500000}"#;
        let stop = read(&format!(r#"{{"event": "STOP", {time}}}"#));
        let at = Duration::from_millis(3500);
        assert_eq!(stop, Some(Event::Stop { at }));
        for (reason, cause) in [
            ("guest-panic", ShutdownCause::GuestPanic),
            ("host-signal", ShutdownCause::Host),
            ("from-the-future", ShutdownCause::Host),
        ] {
            let line = format!(
                r#"{{"event": "SHUTDOWN", "data": {{"guest": true, "reason": "{reason}"}}, {time}}}"#
            );
            assert_eq!(read(&line), Some(Event::Shutdown { reason: cause }));
        }
        let unused = format!(r#"{{"event": "RTC_CHANGE", "data": {{"offset": 1}}, {time}}}"#);
        assert_eq!(read(&unused), None);
    }
}
