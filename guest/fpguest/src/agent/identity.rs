//! Applies an identity to the guest. These steps must be complete before the host reports a fork as
//! ready, and the caller waits for them. They are therefore limited to a few system calls and small
//! files.

mod follow_up;
mod group_routes;
mod group_streams;
mod network;
mod root;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use fp_guest::{
    channel::message::{ContainerSettings, Failed, Hello, Identity, Network, Origin},
    container::{CONFIG, Config},
};
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};

use self::network::{
    CARD_TIMEOUT, CARDS, all_cards, configure, first_card, invalid, wait_for_card, without_mac,
};
#[cfg(test)]
pub use self::root::temporary;
pub use self::{
    follow_up::{
        claim_disk, has_inherited_disk, keep_hostname, owns_disk, set_host_keys, sync_host_keys,
        wants_host_keys,
    },
    root::Root,
};
use super::{kernel::Card, reseed::Generators};
use crate::state_directory;

/// The clock is set if it differs from the host's clock by at least this much.
const MIN_CLOCK_ERROR: Duration = Duration::from_millis(1);
/// The file in the state directory that contains the guest's incarnation.
pub const INCARNATION: &str = "incarnation";
/// The file in the state directory that contains the last incarnation whose follow-up steps are complete.
const SETTLED: &str = "settled";
/// The file in the state directory that is mounted over `/etc/machine-id`.
const MACHINE_ID: &str = "machine-id";

/// Open files and other state for applying identities. Everything is opened once and inherited by
/// forks. Under emulation, a fork spends most of its first steps on code that its process has not
/// run before, and looking up files by name would be a large part of that.
#[derive(Debug, Default)]
pub struct Tools {
    root: Root,
    pub generators: Generators,
    machine_id: Option<File>,
    incarnation: Option<File>,
    settled: Option<File>,
    card: Option<Card>,
    /// Whether waiting for a network card has failed once. The agent then does not wait again.
    has_no_card: bool,
    /// The last configuration of the network card.
    network: Option<Network>,
    /// The configuration of the card on the group's network.
    group: Option<Network>,
    /// The VM and its [`Identity::group_run`] in which the connections to the group were made.
    group_run: Option<(String, u64)>,
}

impl Tools {
    /// Applies an identity. Runs all steps even if some fail, and returns the failed ones.
    pub fn apply(&mut self, hello: &Hello, identity: &Identity) -> Vec<Failed> {
        let mut steps = vec![
            ("entropy", self.generators.reseed(&hello.entropy)),
            ("clock", set_clock(hello.clock_ns)),
            ("machine-id", self.set_machine_id(&identity.machine_id)),
        ];
        if let Some(network) = &identity.network {
            steps.push(("network", self.set_network(Path::new(CARDS), network)));
        }
        if let Some(group) = &identity.group {
            if self.has_gone_back(identity) {
                steps.push((
                    "group-connections",
                    group_streams::abort_all(Path::new(CARDS)),
                ));
            }
            steps.push(("group-network", self.set_group(Path::new(CARDS), group)));
        }
        if let Some(settings) = &identity.container {
            steps.push(("container", change_container(settings)));
        }
        let remembered = self.remember_incarnation(&identity.incarnation);
        steps.push(("incarnation", remembered));

        // The host name is set last, because this wakes the programs that watch it, such as systemd
        // and its journal. They would compete for the processor.
        let named = rustix::system::sethostname(identity.name.as_bytes());
        steps.push(("hostname", named.map_err(io::Error::from)));
        if identity.secrets_lost {
            let lost = "neither the host nor this guest has the secrets of the fork any more";
            steps.push(("secrets", Err(io::Error::other(lost))));
        }

        steps
            .into_iter()
            .filter_map(|(step, result)| Failed::of(step, result))
            .collect()
    }

    /// Whether the other members may have seen more of this guest than it remembers. Records the new run.
    fn has_gone_back(&mut self, identity: &Identity) -> bool {
        let is_fork = identity.origin() == Origin::Fork;
        let now = identity
            .group_run
            .map(|run| (identity.fork_id.clone(), run));
        match (
            std::mem::replace(&mut self.group_run, now),
            identity.group_run,
        ) {
            (Some((vm, before)), Some(run)) => {
                before != run || !(is_fork || vm == identity.fork_id)
            }
            // This agent has restarted, or a host is too old to say. Only a copy of the group is certain to continue.
            _ => !is_fork,
        }
    }

    /// Opens what is not on the disk, so that the VMs of a starter inherit it.
    pub fn open_ahead(&mut self) -> io::Result<()> {
        let folder = self.root.file(state_directory::find());
        self.machine_id = Some(open_for_rewriting(&folder.join(MACHINE_ID))?);
        self.incarnation = Some(open_for_rewriting(&folder.join(INCARNATION))?);

        if let Some(first) = first_card(Path::new(CARDS))? {
            self.card = Some(Card::named(&first.name)?);
        }
        Ok(())
    }

    /// Sets the machine id. The id is written to a file in memory that is mounted over the one on
    /// disk, so a fork does not write to its disk. After the next boot the host sends the id again.
    fn set_machine_id(&mut self, id: &str) -> io::Result<()> {
        let path = self.root.file("etc/machine-id");
        let visible = match fs::metadata(&path) {
            // The image does not use a machine id.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };

        let file = match &self.machine_id {
            Some(file) => file,
            None => {
                let source = state_file(&self.root, MACHINE_ID);
                self.machine_id.insert(open_for_rewriting(&source)?)
            }
        };
        // All ids have the same length, so this overwrites the previous one completely.
        file.write_all_at([id, "\n"].concat().as_bytes(), 0)?;

        let written = file.metadata()?;
        if (written.dev(), written.ino()) != (visible.dev(), visible.ino()) {
            // The file is not mounted yet, or systemd has removed the mount while booting.
            rustix::mount::mount_bind(state_file(&self.root, MACHINE_ID), &path)?;
        }
        Ok(())
    }

    /// Sets the MAC address of the first card. Configures the card if its configuration changed.
    fn set_network(&mut self, cards: &Path, network: &Network) -> io::Result<()> {
        let mac: [u8; 6] = network
            .mac
            .as_slice()
            .try_into()
            .map_err(|_| invalid("a MAC address must have six bytes"))?;
        let card = match &self.card {
            Some(card) => card,
            None => {
                let timeout = if self.has_no_card {
                    Duration::ZERO
                } else {
                    CARD_TIMEOUT
                };
                let first = wait_for_card(timeout, || first_card(cards))?;
                self.has_no_card = first.is_none();
                let first = first.ok_or_else(|| invalid("there is no network card"))?;
                self.card.insert(Card::named(&first.name)?)
            }
        };
        if card.mac()? != mac {
            card.set_mac(mac)?;
        }

        if self.network.as_ref().map(without_mac) != Some(without_mac(network)) {
            configure(&self.root, card, network)?;
        }
        self.network = Some(network.clone());
        Ok(())
    }

    /// Configures the card on the group's network. Does nothing in a fork, which inherits the same
    /// configuration from its parent.
    fn set_group(&mut self, cards: &Path, network: &Network) -> io::Result<()> {
        if self.group.as_ref() == Some(network) {
            return Ok(());
        }
        let card = wait_for_card(CARD_TIMEOUT, || {
            let mut all = all_cards(cards)?.into_iter();
            Ok(all.find(|card| card.mac.is_some_and(|mac| mac[..] == network.mac[..])))
        })?;
        let card = card.ok_or_else(|| {
            io::Error::other("there is no network card with the group's MAC address")
        })?;
        configure(&self.root, &Card::named(&card.name)?, network)?;
        self.group = Some(network.clone());
        Ok(())
    }

    /// Stores the incarnation, so that a restarted agent does not apply the identity again.
    fn remember_incarnation(&mut self, incarnation: &str) -> io::Result<()> {
        store_line(&mut self.incarnation, &self.root, INCARNATION, incarnation)
    }

    /// Records that the follow-up steps of this incarnation are complete.
    pub fn remember_settled(&mut self, incarnation: &str) -> io::Result<()> {
        store_line(&mut self.settled, &self.root, SETTLED, incarnation)
    }
}

/// Writes the first line of the file `name` in the state directory, which stays open in `file`. The rest of a longer previous line
/// may follow it.
fn store_line(file: &mut Option<File>, root: &Root, name: &str, line: &str) -> io::Result<()> {
    let file = match file {
        Some(file) => file,
        None => file.insert(open_for_rewriting(&state_file(root, name))?),
    };
    file.write_all_at([line, "\n"].concat().as_bytes(), 0)
}

fn stored_line(root: &Root, name: &str) -> Option<String> {
    let text = fs::read_to_string(state_file(root, name)).ok()?;
    text.lines().next().map(str::to_owned)
}

/// Stores settings on the disk, for this boot and all later ones.
fn change_container(settings: &ContainerSettings) -> io::Result<()> {
    let mut config = Config::load()?.ok_or(io::ErrorKind::NotFound)?;
    config.change(settings);
    let new = format!("{CONFIG}.new");
    fs::write(&new, serde_json::to_vec(&config)?)?;
    fs::rename(new, CONFIG)?;
    rustix::fs::sync();
    Ok(())
}

/// Opens a small file that is rewritten in place repeatedly.
fn open_for_rewriting(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)
}

/// Sets the clock to the host's time, in nanoseconds since the epoch. Does nothing if the
/// difference is below 1 ms.
///
/// # Errors
/// Returns an error if the kernel refuses the new time.
pub fn set_clock(host_ns: u64) -> io::Result<()> {
    if clock_ns().abs_diff(host_ns) < MIN_CLOCK_ERROR.as_nanos() as u64 {
        return Ok(());
    }
    let time = Timespec {
        tv_sec: (host_ns / 1_000_000_000) as i64,
        tv_nsec: (host_ns % 1_000_000_000) as i64,
    };
    Ok(clock_settime(ClockId::Realtime, time)?)
}

/// Returns the current time in nanoseconds since the epoch. A clock before 1970 counts as 1970.
pub fn clock_ns() -> u64 {
    let now = clock_gettime(ClockId::Realtime);
    u64::try_from(now.tv_sec).unwrap_or_default() * 1_000_000_000 + now.tv_nsec as u64
}

fn state_file(root: &Root, name: &str) -> PathBuf {
    root.file(state_directory::find()).join(name)
}

/// Returns the stored incarnation, or `None` if no identity was applied since the boot.
pub fn remembered_incarnation(root: &Root) -> Option<String> {
    stored_line(root, INCARNATION)
}

/// Returns whether the follow-up steps of this incarnation are complete.
pub fn was_settled(root: &Root, incarnation: &str) -> bool {
    stored_line(root, SETTLED).is_some_and(|settled| settled == incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_machine_id_is_created_if_the_image_has_none() {
        let (_folder, root) = temporary();
        let mut tools = Tools {
            root: root.clone(),
            ..Tools::default()
        };
        tools.set_machine_id("aa").unwrap();
        assert!(!root.file("etc/machine-id").exists());
    }

    #[test]
    fn a_restarted_agent_knows_the_stored_incarnation() {
        let (_folder, root) = temporary();
        fs::create_dir_all(root.file(state_directory::find())).unwrap();
        assert_eq!(remembered_incarnation(&root), None);
        let mut tools = Tools {
            root: root.clone(),
            ..Tools::default()
        };
        tools.remember_incarnation("01A.10").unwrap();
        tools.remember_incarnation("01A.1").unwrap();
        assert_eq!(remembered_incarnation(&root).as_deref(), Some("01A.1"));
        assert!(!was_settled(&root, "01A.1"));
        tools.remember_settled("01A.10").unwrap();
        tools.remember_settled("01A.1").unwrap();
        assert!(was_settled(&root, "01A.1") && !was_settled(&root, "01A.2"));
    }
}
