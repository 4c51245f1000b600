//! The state that the client's threads share, and its timer. No thread waits for the kernel or the host while it has the lock.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    process::exit,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use super::{fork, outbox::Outbox, recovery, requests::locks, volume::Volume};

/// Period of the timer, which only runs while volumes are used. Buffered writes wait for at most two periods.
const TICK: Duration = Duration::from_millis(50);

pub struct Client {
    /// By [instance](fp_guest::volume::Hello::instance).
    pub volumes: BTreeMap<u64, Volume>,
    pub outbox: Outbox,
    /// Counts the calls of [`Shared::update`].
    pub events: u64,
    /// False while the host's agent is away.
    pub has_host: bool,
    pub incarnation: Option<u64>,
    is_ticking: bool,
}

impl Client {
    /// Returns the volume that has this key on the port.
    pub fn mounted(&mut self, key: u64) -> Option<&mut Volume> {
        self.volumes
            .values_mut()
            .find(|volume| volume.connection.key() == key)
    }

    /// Ends the session and all connections. Any time may have passed, and the guest may be a fork by now.
    pub fn restart_as(&mut self, incarnation: u64) {
        let is_fork = self.incarnation.replace(incarnation) != Some(incarnation);
        self.outbox.end_session();

        for volume in self.volumes.values_mut() {
            volume.connection.restart();
            volume.expire_recent(|_| ());
            if is_fork {
                fork::leave_parent(volume);
            }
        }
    }

    fn send(&mut self) {
        for volume in self.volumes.values_mut() {
            volume
                .connection
                .send(&mut self.outbox, !volume.files.is_empty());
        }
        self.outbox.flush();
    }

    /// Returns whether another tick is needed.
    fn tick(&mut self) -> bool {
        for volume in self.volumes.values_mut() {
            locks::retry_due(volume);
            recovery::fail_overdue(volume, self.has_host);
            volume.connection.hurry_after(TICK);
        }

        let is_busy = self.volumes.values().any(Volume::is_busy);
        if is_busy {
            self.outbox.ask_for_session();
        }
        self.send();
        is_busy
    }
}

pub struct Shared {
    client: Mutex<Client>,
    timer: Condvar,
}

impl Shared {
    pub fn new(port: Arc<File>) -> Self {
        let client = Client {
            volumes: BTreeMap::new(),
            outbox: Outbox::new(port),
            events: 0,
            has_host: true,
            incarnation: None,
            is_ticking: false,
        };
        Self {
            client: Mutex::new(client),
            timer: Condvar::new(),
        }
    }

    /// Starts a thread. If it fails, the process ends, so that no program waits for ever. The agent starts another.
    pub fn spawn(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let shared = Arc::clone(self);
        thread::Builder::new()
            .stack_size(256 << 10)
            .spawn(move || {
                if let Err(error) = work(&shared) {
                    eprintln!("fpguest volumes: {error}");
                    exit(1);
                }
            })?;
        Ok(())
    }

    pub fn lock(&self) -> MutexGuard<'_, Client> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and sends the requests that result.
    pub fn update<T>(&self, change: impl FnOnce(&mut Client) -> T) -> T {
        let mut client = self.lock();
        let result = change(&mut client);
        client.send();

        client.events += 1;
        if !client.is_ticking {
            client.is_ticking = true;
            self.timer.notify_one();
        }
        result
    }

    /// Runs the timer.
    pub fn keep_time(&self) -> io::Result<()> {
        loop {
            let woken = self
                .timer
                .wait_while(self.lock(), |client| !client.is_ticking);
            let events = woken.unwrap_or_else(PoisonError::into_inner).events;
            thread::sleep(TICK);

            let mut client = self.lock();
            client.is_ticking = client.tick() || client.events != events;
        }
    }
}
