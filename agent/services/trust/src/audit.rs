//! The audit log: who called what, from where, and with which outcome. `DATA/audit.log` contains one JSON object per
//! line for each call that changes something or accesses a guest, and for each refused call. It is rotated by size. The
//! content of calls (files, input of programs, settings, secrets) is not logged, only their object.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use os::files::if_there;
use parking_lot::{Mutex, MutexGuard};
use prost_types::Timestamp;
use serde::Serialize;

use crate::{
    authority::unit_of,
    tls::{accept::Peer, server::PeerRole},
};

/// The file's name in the data directory.
pub const FILE: &str = crate::AUDIT_LOG;
/// Size at which the file is rotated, bytes.
const MAX_BYTES: u64 = 16 << 20;
/// Number of rotated files that are kept.
const KEPT: u32 = 4;
/// Maximum length of an object's description, characters.
const LONGEST: usize = 200;
/// Maximum number of refused connections, and of refused calls by nodes, that are logged individually in a [`PERIOD`].
/// Anybody can cause such refusals, and they must not displace other entries. Further ones are only counted.
const MAX_REFUSALS: u32 = 30;
/// The period in which refusals are counted.
const PERIOD: Duration = Duration::from_secs(60);

/// A call and its outcome.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    /// The call as SERVICE/METHOD.
    pub call: &'a str,
    /// The caller.
    pub peer: Option<&'a Peer>,
    /// The object of the call. Empty if unknown.
    pub about: &'a str,
    pub outcome: &'a str,
}

/// A line of the log.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    at: String,
    /// The caller's name, or the number of a node.
    #[serde(skip_serializing_if = "String::is_empty")]
    who: String,
    /// The owner on whose behalf the caller acts, if it differs from `who`.
    #[serde(skip_serializing_if = "str::is_empty")]
    owner: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    role: &'a str,
    /// The serial number of the caller's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<String>,
    /// HOST:PORT, or "local".
    from: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    call: &'a str,
    #[serde(skip_serializing_if = "String::is_empty")]
    about: String,
    outcome: &'a str,
}

/// The audit log of a node.
#[derive(Debug)]
pub struct Audit(Mutex<Log>);

#[derive(Debug)]
struct Log {
    path: PathBuf,
    file: File,
    bytes: u64,
    /// Refused connections and nodes: the start of the current period, and their number since then.
    refusals: (Instant, u32),
}

impl Audit {
    /// Opens the log in a data directory, and appends to it.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(data: &Path) -> io::Result<Self> {
        let path = data.join(FILE);
        let file = open(&path)?;
        let bytes = file.metadata()?.len();
        Ok(Self(Mutex::new(Log {
            path,
            file,
            bytes,
            refusals: (Instant::now(), 0),
        })))
    }

    /// Logs a call. A write error goes to the agent's own log, and does not fail the call.
    pub fn note(&self, entry: &Entry<'_>) {
        self.log().write(&line(entry));
    }

    /// Logs a refused call of a node, unless there were too many recently.
    pub fn refused_node(&self, entry: &Entry<'_>) {
        let mut log = self.log();
        if log.is_one_of_few() {
            log.write(&line(entry));
        }
    }

    /// Logs a refused connection, unless there were too many recently.
    pub fn refused(&self, address: SocketAddr, why: &str) {
        let mut log = self.log();
        if log.is_one_of_few() {
            let why = format!("refused: {}", printable(why, LONGEST));
            log.write(&refusal(address.to_string(), &why));
        }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock()
    }
}

impl Log {
    /// Counts a refusal. Returns true if it must be logged individually.
    fn is_one_of_few(&mut self) -> bool {
        let (since, count) = self.refusals;
        if since.elapsed() >= PERIOD {
            if count > MAX_REFUSALS {
                let more = format!(
                    "refused: {} more connections or calls",
                    count - MAX_REFUSALS
                );
                self.write(&refusal("many".to_owned(), &more));
            }
            self.refusals = (Instant::now(), 1);
        } else {
            self.refusals.1 += 1;
        }
        self.refusals.1 <= MAX_REFUSALS
    }

    fn write(&mut self, line: &Line<'_>) {
        let written = serde_json::to_vec(line)
            .map_err(io::Error::from)
            .and_then(|mut text| {
                text.push(b'\n');
                if self.bytes + text.len() as u64 > MAX_BYTES {
                    self.rotate()?;
                }
                // A single write: even if two processes append to the file, lines stay whole.
                self.file.write_all(&text)?;
                self.bytes += text.len() as u64;
                Ok(())
            });
        if let Err(error) = written {
            tracing::error!(%error, path = %self.path.display(), "the audit log cannot be written");
        }
    }

    fn rotate(&mut self) -> io::Result<()> {
        // The file is missing if someone has moved it, or if the last rotation could not create it.
        if self.path.try_exists()? {
            for number in (1..KEPT).rev() {
                if_there(fs::rename(
                    self.rotated_path(number),
                    self.rotated_path(number + 1),
                ))?;
            }
            fs::rename(&self.path, self.rotated_path(1))?;
        }

        self.file = open(&self.path)?;
        self.bytes = 0;
        Ok(())
    }

    /// The path of an earlier file of the log; 1 is the newest.
    fn rotated_path(&self, number: u32) -> PathBuf {
        PathBuf::from(format!("{}.{number}", self.path.display()))
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn at() -> String {
    Timestamp::from(SystemTime::now()).to_string()
}

fn line<'a>(entry: &Entry<'a>) -> Line<'a> {
    let owner = match entry.peer.map(|peer| &peer.role) {
        Some(PeerRole::User(user)) if user.owner != user.name => &user.owner,
        _ => "",
    };
    let (who, role, certificate, from) = match entry.peer {
        Some(peer) => {
            let (who, role, certificate) = described(&peer.role);
            let from = peer.address.map(|address| address.to_string());
            let from = from.unwrap_or_else(|| "local".to_owned());
            (who, role, certificate, from)
        }
        None => (String::new(), "", None, "unknown".to_owned()),
    };
    Line {
        at: at(),
        who,
        owner,
        role,
        certificate,
        from,
        call: entry.call,
        about: printable(entry.about, LONGEST),
        outcome: entry.outcome,
    }
}

fn refusal(from: String, outcome: &str) -> Line<'_> {
    Line {
        at: at(),
        who: String::new(),
        owner: "",
        role: "",
        certificate: None,
        from,
        call: "",
        about: String::new(),
        outcome,
    }
}

/// Removes control characters, and keeps at most `most` characters: the text may quote a caller's input.
fn printable(text: &str, most: usize) -> String {
    let fit = text.chars().filter(|c| !c.is_control());
    fit.take(most).collect()
}

/// Returns the name, role and certificate of a caller.
fn described(role: &PeerRole) -> (String, &'static str, Option<String>) {
    match role {
        PeerRole::Node(id) => (id.to_string(), "node", None),
        PeerRole::User(user) => (
            user.name.clone(),
            unit_of(user.role),
            Some(user.certificate.to_string()),
        ),
        PeerRole::Joiner { .. } => (String::new(), "joiner", None),
        PeerRole::Local => (String::new(), "local", None),
    }
}

tokio::task_local! {
    /// The object of the current call.
    static ABOUT: Arc<OnceLock<String>>;
}

/// Runs a call, and returns the description that the call gave with [`about`].
pub async fn during<T>(answering: impl Future<Output = T>) -> (String, T) {
    let subject = Arc::new(OnceLock::new());
    let answer = ABOUT.scope(Arc::clone(&subject), answering).await;
    let subject = subject.get().cloned();
    (subject.unwrap_or_default(), answer)
}

/// Sets the description of the current call's object. Only the first description counts. Does nothing outside a call.
pub fn about(subject: impl FnOnce() -> String) {
    // Background work is not audited.
    let _outside = ABOUT.try_with(|about| {
        about.get_or_init(subject);
    });
}

#[cfg(test)]
mod tests {
    use domain::{CertificateId, Role};
    use serde_json::Value;

    use super::*;
    use crate::authority::User;

    fn lines(path: &Path) -> Vec<Value> {
        let text = fs::read_to_string(path).unwrap();
        let parse = |line: &str| serde_json::from_str(line).unwrap();
        text.lines().map(parse).collect()
    }

    #[tokio::test]
    async fn a_line_says_who_asked_for_what_from_where_and_what_became_of_it() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::open(folder.path()).unwrap();
        let peer = Peer {
            role: PeerRole::User(User {
                name: "ann".to_owned(),
                owner: "team".to_owned(),
                role: Role::Operator,
                certificate: CertificateId(7),
                expires_at: u64::MAX,
            }),
            shown: None,
            address: Some("10.0.0.1:4000".parse().unwrap()),
        };
        about(|| unreachable!("no call is being answered"));
        let (subject, ()) = during(async {
            about(|| "vm web\u{1b}[2J".to_owned());
            about(|| "not this".to_owned());
        })
        .await;
        audit.note(&Entry {
            call: "forkypig.v1.VmService/DeleteVm",
            peer: Some(&peer),
            about: &subject,
            outcome: "ok",
        });
        let line = &lines(&folder.path().join(FILE))[0];
        for (field, value) in [
            ("who", "ann"),
            ("owner", "team"),
            ("role", "operator"),
            ("certificate", "00000000000000000000000007"),
            ("from", "10.0.0.1:4000"),
            ("call", "forkypig.v1.VmService/DeleteVm"),
            ("about", "vm web[2J"),
            ("outcome", "ok"),
        ] {
            assert_eq!(line[field], value, "{line}");
        }
    }

    #[test]
    fn many_refusals_are_counted_and_the_log_is_put_aside_when_it_is_large() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let audit = Audit::open(folder.path()).unwrap();
        let address = "10.0.0.1:4000".parse().unwrap();
        for _ in 0..100 {
            audit.refused(address, "no certificate");
        }
        assert_eq!(lines(&path).len(), MAX_REFUSALS as usize);
        audit.log().bytes = MAX_BYTES;
        for _ in 0..=KEPT {
            audit.log().bytes = MAX_BYTES;
            audit.note(&Entry {
                call: "x",
                peer: None,
                about: "",
                outcome: "ok",
            });
        }
        let aside = fs::read_dir(folder.path()).unwrap().count();
        assert_eq!((aside, lines(&path).len()), (KEPT as usize + 1, 1));
    }

    #[test]
    fn a_log_that_was_moved_away_is_begun_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let newest = folder.path().join(format!("{FILE}.1"));
        let audit = Audit::open(folder.path()).unwrap();
        fs::write(&newest, "earlier").unwrap();
        fs::remove_file(&path).unwrap();

        audit.log().bytes = MAX_BYTES;
        audit.refused("10.0.0.1:4000".parse().unwrap(), "no certificate");
        assert_eq!(lines(&path).len(), 1);
        assert_eq!(fs::read_to_string(newest).unwrap(), "earlier");
    }
}
