//! Changes the host's settings for merging equal pages (KSM). Only one agent at a time changes them, and none if
//! merging was turned on by hand or by another program.

use std::{io, path::PathBuf};

use os::ksm::{Ksm, KsmLock, Pace, Settings};

/// Changes the host's settings, and restores them at the end.
#[derive(Debug)]
pub struct Driver {
    ksm: Ksm,
    lock_path: PathBuf,
    host_boot: String,
    control: Option<Controlling>,
    /// The pace that was set last.
    pace: Option<Pace>,
    /// True if somebody changed the setting that this agent had made. This agent then leaves the settings alone until
    /// its end.
    yielded: bool,
}

/// The state of the agent that controls the settings.
#[derive(Debug)]
struct Controlling {
    lock: KsmLock,
    found: Settings,
    /// The setting that this agent made. `None` before the first change.
    set: Option<bool>,
}

/// The result of an attempt to change the settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The settings are as requested.
    Done,
    /// Another agent on this host controls the settings.
    AnotherAgent,
    /// A person or another program controls the settings.
    SomebodyElse,
}

impl Driver {
    /// Creates a driver. Changes nothing yet.
    pub fn new(ksm: Ksm, lock_path: PathBuf, host_boot: String) -> Self {
        Self {
            ksm,
            lock_path,
            host_boot,
            control: None,
            pace: None,
            yielded: false,
        }
    }

    /// Makes the kernel search for equal pages at this pace, or stop, if this agent controls the settings.
    pub fn drive(&mut self, pace: Pace) -> io::Result<Outcome> {
        let run = pace != Pace::Stopped;
        if self.yielded {
            return Ok(Outcome::SomebodyElse);
        }

        let running = self.ksm.is_running()?;
        let control = match &mut self.control {
            Some(control) => control,
            None => {
                let Some(mut lock) = KsmLock::take(&self.lock_path, &self.host_boot)? else {
                    return Ok(Outcome::AnotherAgent);
                };
                let (found, set) = match lock.found()? {
                    // An agent was killed before it could restore the original settings. Its last setting is unknown.
                    Some(found) => (found, Some(running)),
                    None => (self.ksm.settings()?, None),
                };
                self.control.insert(Controlling { lock, found, set })
            }
        };

        if running != control.set.unwrap_or(false) {
            if control.set.take().is_some() {
                // Restore nothing: the current settings are somebody's choice.
                control.lock.clear()?;
                self.yielded = true;
            }
            return Ok(Outcome::SomebodyElse);
        }

        // Save the original settings before the change, so that the next agent can restore them after a crash.
        if run != running {
            if control.set.is_none() {
                control.found = self.ksm.settings()?;
            }
            control.lock.keep(&control.found)?;
            control.set = Some(run);
        }
        if (run || running) && self.pace != Some(pace) {
            self.ksm.set_pace(pace)?;
            self.pace = Some(pace);
        }
        Ok(Outcome::Done)
    }

    /// Restores the original settings, if they were changed, and lets another agent take control.
    pub fn end(&mut self) -> io::Result<()> {
        if let Some(mut control) = self.control.take()
            && control.set.is_some()
        {
            self.ksm.restore(&control.found)?;
            control.lock.clear()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    const RUN: Pace = Pace::Steady {
        pages: 100,
        sleep_ms: 20,
    };

    fn fake(dir: &Path) -> Ksm {
        for (name, value) in [
            ("run", "0"),
            ("advisor_mode", "[none] scan-time"),
            ("pages_to_scan", "100"),
            ("sleep_millisecs", "20"),
            ("smart_scan", "1"),
            ("use_zero_pages", "0"),
        ] {
            fs::write(dir.join(name), value).unwrap();
        }
        Ksm::at(dir).unwrap()
    }

    fn driver(dir: &Path, ksm: &Ksm) -> Driver {
        Driver::new(ksm.clone(), dir.join("lease"), "boot".into())
    }

    #[test]
    fn settings_are_changed_by_one_and_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let ksm = fake(dir.path());
        let found = ksm.settings().unwrap();
        let mut one = driver(dir.path(), &ksm);
        let mut other = driver(dir.path(), &ksm);
        assert_eq!(one.drive(RUN).unwrap(), Outcome::Done);
        assert!(ksm.is_running().unwrap());
        assert_eq!(other.drive(Pace::Stopped).unwrap(), Outcome::AnotherAgent);
        assert_eq!(one.drive(Pace::Stopped).unwrap(), Outcome::Done);
        assert!(!ksm.is_running().unwrap());
        assert_eq!(one.drive(RUN).unwrap(), Outcome::Done);
        one.end().unwrap();
        assert_eq!(ksm.settings().unwrap(), found);
        assert_eq!(other.drive(RUN).unwrap(), Outcome::Done);
        other.end().unwrap();
        assert_eq!(ksm.settings().unwrap(), found);
    }

    #[test]
    fn what_a_killed_agent_found_is_put_back_by_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let ksm = fake(dir.path());
        let found = ksm.settings().unwrap();
        let mut one = driver(dir.path(), &ksm);
        assert_eq!(one.drive(RUN).unwrap(), Outcome::Done);
        drop(one);
        assert_ne!(ksm.settings().unwrap(), found);
        let mut next = driver(dir.path(), &ksm);
        assert_eq!(next.drive(RUN).unwrap(), Outcome::Done);
        next.end().unwrap();
        assert_eq!(ksm.settings().unwrap(), found);
    }

    #[test]
    fn somebody_elses_choice_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let ksm = fake(dir.path());
        fs::write(dir.path().join("run"), "1").unwrap();
        let found = ksm.settings().unwrap();
        let mut one = driver(dir.path(), &ksm);
        assert_eq!(one.drive(Pace::Stopped).unwrap(), Outcome::SomebodyElse);
        assert_eq!(one.drive(RUN).unwrap(), Outcome::SomebodyElse);
        one.end().unwrap();
        assert_eq!(ksm.settings().unwrap(), found);

        fs::write(dir.path().join("run"), "0").unwrap();
        assert_eq!(one.drive(RUN).unwrap(), Outcome::Done);
        // Turned off by hand.
        fs::write(dir.path().join("run"), "0").unwrap();
        assert_eq!(one.drive(RUN).unwrap(), Outcome::SomebodyElse);
        assert_eq!(one.drive(RUN).unwrap(), Outcome::SomebodyElse);
        one.end().unwrap();
        assert!(!ksm.is_running().unwrap());
    }
}
