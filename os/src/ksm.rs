//! Controls KSM, the kernel's merging of equal pages (Documentation/admin-guide/mm/ksm.rst): changes its settings and
//! reads what it costs and saves. Whether KSM should run is decided by the caller.
//!
//! The settings apply to the whole host. Several agents may run on one host; only the one that holds the [`KsmLock`]
//! changes the settings. It stores the original settings in the lock file, so that the next agent can restore them
//! if this one is killed.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read as _, Seek as _, Write as _},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, flock},
    process::{Pid, getpriority_process, setpriority_process},
};
use serde::{Deserialize, Serialize};

use crate::{PAGE, files::if_there};

/// Directory of the KSM settings.
pub const SETTINGS: &str = "/sys/kernel/mm/ksm";
/// File that agents on a host lock to decide which of them controls KSM.
pub const LOCK_FILE: &str = "/run/fpagent/ksm.lease";

/// The settings that are changed, besides `run` and `advisor_mode`.
const CHANGED: [&str; 4] = [
    "pages_to_scan",
    "sleep_millisecs",
    "smart_scan",
    "use_zero_pages",
];

/// Key of the scanner thread's nice value in [`Settings`].
const NICE: &str = "nice";
/// Nice value of the scanner thread (`ksmd`) while KSM is controlled. With a lower priority the scanner would never
/// finish a scan on a host whose processors are overcommitted. Its load is limited by its [`Pace`] instead.
const SCANNER_NICE: i32 = -10;

/// How fast the kernel scans for equal pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// No scanning. Merged pages stay merged until they are written.
    Stopped,
    /// Scans a fixed number of pages, then pauses.
    ///
    /// The kernel's own advisor (`advisor_mode`) is not used: it adjusts its speed only after a full scan. If its first
    /// scan covers little memory, it stays at ten pages per round (500 a second) for minutes.
    Steady {
        /// Pages per round.
        pages: u32,
        /// Pause between rounds, milliseconds.
        sleep_ms: u32,
    },
}

/// Settings of the host before they were changed, by file name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Settings(BTreeMap<String, String>);

/// Results of merging on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Figures {
    /// True while the kernel scans for equal pages.
    pub running: bool,
    /// Number of merged pages in use.
    pub shared: u64,
    /// Number of pages saved: additional users of merged pages.
    pub sharing: u64,
    /// Number of full scans so far.
    pub full_scans: u64,
}

impl Figures {
    /// Memory saved on this host, bytes. Does not subtract the memory that KSM needs for itself.
    pub fn saved_bytes(&self) -> u64 {
        self.sharing * PAGE as u64
    }
}

/// The KSM settings of a host.
#[derive(Debug, Clone)]
pub struct Ksm {
    root: PathBuf,
    /// The scanner thread `ksmd`; `None` if it is not visible.
    scanner: Option<Pid>,
}

impl Ksm {
    /// Returns this host's KSM. Returns `None` if the kernel has none.
    pub fn of_host() -> Option<Self> {
        let mut ksm = Self::at(Path::new(SETTINGS))?;
        // In a container the scanner thread is not visible. Its priority then stays unchanged.
        ksm.scanner = scanner().ok().flatten();
        Some(ksm)
    }

    /// Uses the settings in the directory `root`. Returns `None` if there are none.
    pub fn at(root: &Path) -> Option<Self> {
        root.join("run").exists().then(|| Self {
            root: root.to_owned(),
            scanner: None,
        })
    }

    fn read(&self, name: &str) -> io::Result<String> {
        let text = fs::read_to_string(self.root.join(name))?;
        // Settings with several choices show the active one in brackets.
        let chosen = text
            .split_once('[')
            .and_then(|(_, rest)| rest.split_once(']'))
            .map(|(chosen, _)| chosen.to_owned());
        Ok(chosen.unwrap_or_else(|| text.trim().to_owned()))
    }

    fn number(&self, name: &str) -> io::Result<u64> {
        self.read(name)?.parse().map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{name} is not a number"),
            )
        })
    }

    fn write(&self, name: &str, value: &str) -> io::Result<()> {
        fs::write(self.root.join(name), value)
            .map_err(|error| io::Error::new(error.kind(), format!("{name}={value}: {error}")))
    }

    /// True while the kernel scans for equal pages.
    pub fn is_running(&self) -> io::Result<bool> {
        Ok(self.read("run")? == "1")
    }

    /// Reads the results of merging.
    pub fn figures(&self) -> io::Result<Figures> {
        Ok(Figures {
            running: self.is_running()?,
            shared: self.number("pages_shared")?,
            sharing: self.number("pages_sharing")?,
            full_scans: self.number("full_scans")?,
        })
    }

    /// Reads the current settings.
    pub fn settings(&self) -> io::Result<Settings> {
        let mut settings = BTreeMap::new();
        for name in CHANGED.into_iter().chain(["run", "advisor_mode"]) {
            if let Some(value) = if_there(self.read(name))? {
                settings.insert(name.to_owned(), value);
            }
        }
        if let Some(scanner) = self.scanner {
            let nice = getpriority_process(Some(scanner))?;
            settings.insert(NICE.to_owned(), nice.to_string());
        }
        Ok(Settings(settings))
    }

    /// Starts, stops or changes the scanning for equal pages.
    pub fn set_pace(&self, pace: Pace) -> io::Result<()> {
        match pace {
            Pace::Stopped => return self.write("run", "0"),
            Pace::Steady { pages, sleep_ms } => {
                if if_there(self.read("advisor_mode"))?.is_some() {
                    // While the advisor is active, the kernel rejects changes of `pages_to_scan`.
                    self.write("advisor_mode", "none")?;
                }
                self.write("pages_to_scan", &pages.to_string())?;
                self.write("sleep_millisecs", &sleep_ms.to_string())?;
            }
        }
        if if_there(self.read("smart_scan"))?.is_some() {
            self.write("smart_scan", "1")?;
        }
        if let Some(scanner) = self.scanner {
            setpriority_process(Some(scanner), SCANNER_NICE)?;
        }
        // Merges pages of zeros with the kernel's own page of zeros. This needs no memory for bookkeeping, and has no
        // limit of users per page.
        self.write("use_zero_pages", "1")?;
        self.write("run", "1")
    }

    /// Restores settings that [`Self::settings`] returned.
    pub fn restore(&self, found: &Settings) -> io::Result<()> {
        let mode = found.0.get("advisor_mode").map(String::as_str);
        if mode.is_some() {
            self.write("advisor_mode", "none")?;
        }
        for (name, value) in found
            .0
            .iter()
            .filter(|(name, _)| CHANGED.contains(&&***name))
        {
            self.write(name, value)?;
        }
        if let Some(mode) = mode.filter(|mode| *mode != "none") {
            self.write("advisor_mode", mode)?;
        }
        let nice = found.0.get(NICE).and_then(|nice| nice.parse().ok());
        if let (Some(scanner), Some(nice)) = (self.scanner, nice) {
            setpriority_process(Some(scanner), nice)?;
        }
        match found.0.get("run") {
            Some(run) => self.write("run", run),
            None => Ok(()),
        }
    }
}

/// Content of the lock file.
#[derive(Debug, Serialize, Deserialize)]
struct SavedSettings {
    /// Boot id of the host. The settings in the file are valid only for this boot.
    host_boot: String,
    found: Settings,
}

/// The right to change the host's KSM settings, held until dropped. If the agent is killed, the lock becomes free and
/// the original settings stay in its file.
#[derive(Debug)]
pub struct KsmLock {
    file: File,
    host_boot: String,
}

impl KsmLock {
    /// Acquires the lock. Returns `None` while another process holds it.
    pub fn take(path: &Path, host_boot: &str) -> io::Result<Option<Self>> {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Self {
                file,
                host_boot: host_boot.to_owned(),
            })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the original settings if an earlier agent changed them and did not restore them. Ignores settings from
    /// before the host's last boot.
    pub fn found(&mut self) -> io::Result<Option<Settings>> {
        let mut text = String::new();
        self.file.rewind()?;
        self.file.read_to_string(&mut text)?;
        if text.is_empty() {
            return Ok(None);
        }
        let kept: SavedSettings = serde_json::from_str(&text)?;
        Ok((kept.host_boot == self.host_boot).then_some(kept.found))
    }

    /// Stores the original settings. Call this before changing any of them.
    pub fn keep(&mut self, found: &Settings) -> io::Result<()> {
        let kept = SavedSettings {
            host_boot: self.host_boot.clone(),
            found: found.clone(),
        };
        self.clear()?;
        self.file.write_all(&serde_json::to_vec(&kept)?)
    }

    /// Removes the stored settings. Call this after they were restored.
    pub fn clear(&mut self) -> io::Result<()> {
        self.file.rewind()?;
        self.file.set_len(0)
    }
}

/// Finds the kernel's thread `ksmd`. Returns `None` if it is not visible (in a container).
fn scanner() -> io::Result<Option<Pid>> {
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        // Skips entries that are not processes, and processes that end during the search. Any process can call itself
        // `ksmd`, but only kernel threads are children of kthreadd (process 2).
        if fs::read_to_string(entry.path().join("stat"))
            .is_ok_and(|stat| stat.contains(" (ksmd) ") && parent(&stat) == Some(2))
        {
            let pid = entry.file_name().to_str().and_then(|pid| pid.parse().ok());
            return Ok(pid.and_then(Pid::from_raw));
        }
    }
    Ok(None)
}

/// Parses the parent's process id from `/proc/PID/stat`.
fn parent(stat: &str) -> Option<u32> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(1)?.parse().ok()
}

/// Returns the processor time that the kernel has spent on scanning for equal pages since the host's boot, seconds.
/// Returns `None` if the scanner thread is not visible (in a container).
pub fn scanner_seconds() -> io::Result<Option<f64>> {
    let Some(scanner) = scanner()? else {
        return Ok(None);
    };
    let path = format!("/proc/{}/stat", scanner.as_raw_nonzero());
    Ok(cpu_seconds(&fs::read_to_string(path)?))
}

/// Parses the processor time of a process from `/proc/PID/stat`, seconds.
pub fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Settings as in Linux 6.18.
    fn fake() -> (tempfile::TempDir, Ksm) {
        let dir = tempfile::tempdir().unwrap();
        for (name, value) in [
            ("run", "0"),
            ("advisor_mode", "none [scan-time]"),
            ("pages_to_scan", "100"),
            ("sleep_millisecs", "20"),
            ("smart_scan", "1"),
            ("use_zero_pages", "0"),
            ("pages_shared", "10"),
            ("pages_sharing", "90"),
            ("full_scans", "3"),
        ] {
            fs::write(dir.path().join(name), format!("{value}\n")).unwrap();
        }
        let ksm = Ksm::at(dir.path()).unwrap();
        (dir, ksm)
    }

    #[test]
    fn what_was_found_is_put_back() {
        let (dir, ksm) = fake();
        let found = ksm.settings().unwrap();
        ksm.set_pace(Pace::Steady {
            pages: 128,
            sleep_ms: 20,
        })
        .unwrap();
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!(
            (read("run"), read("advisor_mode")),
            ("1".into(), "none".into())
        );
        assert_eq!(read("use_zero_pages"), "1");
        ksm.restore(&found).unwrap();
        assert_eq!(ksm.settings().unwrap(), found);
        assert_eq!(
            (read("run"), read("advisor_mode")),
            ("0".into(), "scan-time".into())
        );
        assert_eq!(read("use_zero_pages"), "0");
    }

    #[test]
    fn a_kernel_without_an_advisor_will_do() {
        let (dir, ksm) = fake();
        for name in ["advisor_mode", "smart_scan"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        let found = ksm.settings().unwrap();
        ksm.set_pace(Pace::Steady {
            pages: 128,
            sleep_ms: 20,
        })
        .unwrap();
        assert_eq!(
            fs::read_to_string(dir.path().join("pages_to_scan")).unwrap(),
            "128"
        );
        assert!(!dir.path().join("advisor_mode").exists());
        ksm.restore(&found).unwrap();
        assert_eq!(ksm.settings().unwrap(), found);
    }

    #[test]
    fn one_at_a_time_drives_and_what_a_killed_one_found_is_known() {
        let (dir, ksm) = fake();
        let path = dir.path().join("lease");
        let mut first = KsmLock::take(&path, "boot").unwrap().unwrap();
        assert!(KsmLock::take(&path, "boot").unwrap().is_none());
        let found = ksm.settings().unwrap();
        first.keep(&found).unwrap();
        drop(first);
        let mut next = KsmLock::take(&path, "boot").unwrap().unwrap();
        assert_eq!(next.found().unwrap(), Some(found));
        next.clear().unwrap();
        assert_eq!(next.found().unwrap(), None);
        next.keep(&Settings::default()).unwrap();
        drop(next);
        let mut later = KsmLock::take(&path, "another boot").unwrap().unwrap();
        assert_eq!(later.found().unwrap(), None);
    }

    #[test]
    fn figures_and_times_are_read() {
        let (_dir, ksm) = fake();
        let figures = ksm.figures().unwrap();
        assert_eq!((figures.running, figures.saved_bytes()), (false, 90 * 4096));
        let stat = "37 (k s) md) S 2 0 0 0 -1 69238848 0 0 0 0 150 250 0 0 25 5 1 0 27";
        assert_eq!(cpu_seconds(stat), Some(4.0));
        assert_eq!(cpu_seconds("37 (x) S 2"), None);
    }
}
