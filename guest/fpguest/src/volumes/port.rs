//! The thread that reads the port, and passes the host's packets to their volumes.

use std::{fs::File, io, mem::MaybeUninit, os::unix::fs::OpenOptionsExt as _, path::Path};

use bytes::Bytes;
use fp_guest::{
    ports,
    volume::port::{Decoder, Greeting, Header, NAME, PacketKind, Received, Route, SLOTS},
};
use rustix::{
    event::epoll,
    io::{Errno, read, retry_on_intr},
};

use super::{
    client::{Client, Shared},
    recovery,
    window::{FilledSlot, Window},
};

pub fn open() -> io::Result<File> {
    let path = ports::find(Path::new(ports::FOLDER), NAME)?;
    File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
}

pub fn receive(shared: &Shared, port: &File) -> io::Result<()> {
    // Only changes are watched: without a host, the port reports a permanent hang-up.
    let changes = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
    epoll::add(&changes, port, epoll::EventData::new_u64(0), flags)?;

    let mut session = Session {
        shared,
        greeting: None,
        window: None,
        unread: Vec::new(),
    };
    let mut decoder = Decoder::default();
    let mut buffer = [0; 8192];
    let mut filled = 0;
    let mut had_host = true;
    loop {
        let result = read(port, &mut buffer[filled..]);
        let has_host = result != Ok(0);
        if std::mem::replace(&mut had_host, has_host) != has_host {
            shared.lock().has_host = has_host;
        }

        match result {
            Ok(0) | Err(Errno::AGAIN) => {
                session.read_slots();
                retry_on_intr(|| {
                    epoll::wait(&changes, &mut [MaybeUninit::uninit()], None).map(drop)
                })?;
                continue;
            }
            count => filled += count?,
        }

        let mut rest = &buffer[..filled];
        while let Some(received) = decoder.next(&mut rest) {
            match received {
                Received::Greeting(greeting) => session.begin(greeting),
                Received::Packet(header, payload) => session.handle(header, payload),
            }
        }
        let used = filled - rest.len();
        buffer.copy_within(used..filled, 0);
        filled -= used;
    }
}

struct Session<'a> {
    shared: &'a Shared,
    greeting: Option<Greeting>,
    window: Option<Window>,
    /// These slots are read together, before any other packet and when the port is empty.
    unread: Vec<FilledSlot>,
}

impl Session<'_> {
    fn begin(&mut self, greeting: Greeting) {
        let before = self.greeting.replace(greeting);
        if before == Some(greeting) {
            return;
        }

        self.window = None;
        self.unread.clear();
        self.shared.update(|client| {
            client.restart_as(greeting.incarnation);
            client.outbox.begin_session(greeting);
        });
    }

    fn handle(&mut self, header: Header, payload: &[u8]) {
        if !matches!(header.kind, PacketKind::DataInSlot(_)) {
            self.read_slots();
        }

        let Header { route, length, .. } = header;
        match header.kind {
            PacketKind::Data => self.shared.update(|client| deliver(client, route, payload)),
            PacketKind::DataInSlot(number) => self.unread.push(FilledSlot {
                number,
                length,
                route,
            }),
            PacketKind::WindowOpen => self.accept_window(),
            PacketKind::Closed | PacketKind::Refused => self.shared.update(|client| {
                if let Some(volume) = client.mounted(route.mount) {
                    volume
                        .connection
                        .close(route, header.kind == PacketKind::Refused);
                }
            }),
            PacketKind::SlotFree(_) => {}
        }
    }

    fn accept_window(&mut self) {
        match Window::open(self.greeting.map_or(0, |greeting| greeting.session)) {
            Ok(window) => {
                self.window = Some(window);
                self.shared
                    .update(|client| (0..SLOTS).for_each(|slot| free_slot(client, slot)));
            }
            Err(error) => eprintln!("fpguest volumes: reading is slow without the window: {error}"),
        }
    }

    fn read_slots(&mut self) {
        if self.unread.is_empty() {
            return;
        }

        let slots = std::mem::take(&mut self.unread);
        let Some(Ok(contents)) = self.window.as_mut().map(|window| window.read(&slots)) else {
            // The guest runs in another QEMU by now.
            return self.shared.update(|client| client.outbox.end_session());
        };

        self.shared.update(|client| {
            // The host fills the slots again while the kernel copies their content.
            for slot in &slots {
                free_slot(client, slot.number);
            }
            client.outbox.flush();

            for (slot, bytes) in slots.iter().zip(contents) {
                deliver(client, slot.route, bytes);
            }
        });
    }
}

fn free_slot(client: &mut Client, slot: u8) {
    client.outbox.push(
        PacketKind::SlotFree(slot),
        Route::default(),
        &[],
        Bytes::new(),
    );
}

fn deliver(client: &mut Client, route: Route, bytes: &[u8]) {
    if client.outbox.has_session()
        && let Some(volume) = client.mounted(route.mount)
        && let Err(error) = recovery::receive(volume, route, bytes)
    {
        eprintln!("fpguest volumes: {error}");
        client.outbox.end_session();
    }
}
