//! Lets the agent read from its port before any program runs, because the next bytes may be a fork's seed.
//!
//! A real-time thread waits for the port. When bytes arrive, it makes the reading thread a real-time thread, too, until
//! that has read them all. With this priority for good, the reader would interrupt a program at each of its writes.
//!
//! The watcher also wakes the reader. A poll of the port takes a new buffer from the device's queue, and if that happens
//! before the interrupt, the driver finds the queue empty and wakes nobody.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use rustix::{
    event::{EventfdFlags, epoll, eventfd},
    io::{retry_on_intr, write},
    thread::{Pid, gettid},
};

use crate::agent::kernel::set_real_time;

const STACK: usize = 64 << 10;

/// The reader's side.
#[derive(Debug, Default)]
pub struct Precedence {
    is_raised: Arc<AtomicBool>,
}

impl Precedence {
    /// Starts the thread that watches `port` for the calling one, which waits with the epoll set `changes`.
    pub fn watch(&self, port: &File, changes: &OwnedFd) -> io::Result<()> {
        let arrivals = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let events = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&arrivals, port, epoll::EventData::new_u64(0), events)?;

        let bell = eventfd(0, EventfdFlags::CLOEXEC)?;
        epoll::add(changes, &bell, epoll::EventData::new_u64(0), events)?;

        let reader = gettid();
        let is_raised = Arc::clone(&self.is_raised);
        thread::Builder::new().stack_size(STACK).spawn(move || {
            if let Err(error) = raise_at_arrivals(&arrivals, &bell, reader, &is_raised) {
                eprintln!("fpguest agent: programs may draw random numbers in a fork before it is reseeded: {error}");
            }
        })?;
        Ok(())
    }

    /// Returns the reader to its usual priority. It calls this when it has found the port empty.
    pub fn end(&self) -> io::Result<()> {
        if self.is_raised.swap(false, Ordering::AcqRel) {
            set_real_time(gettid(), false)?;
        }
        Ok(())
    }
}

fn raise_at_arrivals(
    arrivals: &OwnedFd,
    bell: &OwnedFd,
    reader: Pid,
    is_raised: &AtomicBool,
) -> io::Result<()> {
    set_real_time(gettid(), true)?;
    loop {
        retry_on_intr(|| epoll::wait(arrivals, &mut [MaybeUninit::uninit()], None).map(drop))?;
        set_real_time(reader, true)?;
        is_raised.store(true, Ordering::Release);
        write(bell, &1u64.to_ne_bytes())?;
    }
}
