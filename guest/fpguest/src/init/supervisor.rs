//! Runs the entry point of a worktree's machine as a child of process 1. A server that a typo crashes would otherwise end the
//! VM, and the user's commands with it.

use std::{
    fs,
    io::{self, Write as _},
    process::Command,
};

use fp_guest::container::{Config, EntryPoint};
use rustix::process::{Pid, WaitStatus};

use super::{
    container::exit_code,
    end::{end_entry_point, kill_entry_point},
    launch::{NOT_STARTED, launch},
    start::or_log,
    sys::Signals,
};

pub struct Supervisor {
    config: Config,
    child: Option<Pid>,
    /// True if files have changed since the last start.
    is_outdated: bool,
}

impl Supervisor {
    pub fn start(config: Config) -> Self {
        let mut supervisor = Self {
            config,
            child: None,
            is_outdated: false,
        };
        supervisor.spawn();
        supervisor
    }

    pub fn note_change(&mut self) {
        self.is_outdated = true;
    }

    /// Must be called for each process that is reaped.
    pub fn note_end(&mut self, process: Pid, status: WaitStatus) {
        if self.child.take_if(|child| *child == process).is_some() {
            report_end(exit_code(status));
        }
    }

    /// True if the entry point has ended, and the cause may have been repaired.
    pub fn is_due(&self) -> bool {
        self.child.is_none() && self.is_outdated
    }

    /// Ends the entry point in order, and all that it has left running, since that may hold its ports.
    pub fn restart(&mut self, signals: &Signals) {
        end_entry_point(signals);
        kill_entry_point(signals);
        self.spawn();
    }

    fn spawn(&mut self) {
        self.is_outdated = false;
        self.child = None;
        match launch(&self.config, Command::spawn) {
            Ok(child) => {
                self.child = Some(Pid::from_child(&child));
                record(EntryPoint::Running(child.id()));
            }
            Err(error) => {
                say(&format!("fpguest: cannot start the entry point: {error}"));
                report_end(NOT_STARTED);
            }
        }
    }
}

fn report_end(code: i32) {
    say(&format!("the entry point has ended with exit code {code}"));
    record(EntryPoint::Ended(code));
}

fn say(line: &str) {
    let _process_1_must_not_panic = writeln!(io::stderr(), "{line}");
}

fn record(state: EntryPoint) {
    let new = format!("{}.new", EntryPoint::FILE);
    let written = serde_json::to_vec(&state)
        .map_err(io::Error::other)
        .and_then(|text| fs::write(&new, text))
        .and_then(|()| fs::rename(&new, EntryPoint::FILE));
    or_log("cannot record the state of the entry point", written);
}
