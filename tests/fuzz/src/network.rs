//! Reads any bytes as steps of a hostile guest and of its servers around the network stack. The stack must not panic, must
//! send only valid frames, and must stay within its memory.

mod packets;

use std::{
    collections::BTreeMap,
    task::{Context, Waker},
    time::Duration,
};

use netstack::{Event, Settings, Stack, TcpStream};
use smoltcp::wire::{TcpControl, TcpSeqNumber};

use self::packets::{Numbers, Segment};
use crate::{input::Input, memory};

const MAX_CONNECTIONS: usize = 4;
/// What the stack may allocate: its connections, 16 incomplete packets with spare capacity, and the queue with a copy.
const MAX_MEMORY: isize = (MAX_CONNECTIONS as isize * 200 + 16 * 128 + 1536) << 10;

static ZEROS: [u8; 64 << 10] = [0; _];

pub fn run(bytes: &[u8]) {
    let ((), peak) = memory::peak(|| {
        let mut input = Input::new(bytes);
        let mut world = World::new(MAX_CONNECTIONS);
        while !input.is_empty() && !world.is_broken {
            world.step(&mut input);
        }
    });
    assert!(peak < MAX_MEMORY, "{peak} bytes");
}

struct World {
    stack: Stack,
    max_connections: usize,
    now: Duration,
    /// Bytes on the link that the stack has not taken, and those that are no whole frame for the guest yet.
    to_stack: Vec<u8>,
    to_guest: Vec<u8>,
    /// True once the stack has given up the link.
    is_broken: bool,
    requested: Vec<TcpStream>,
    established: Vec<TcpStream>,
    /// By the guest's port, the numbers that the stack expects. Without them, few segments would be in the window.
    numbers: BTreeMap<u16, Numbers>,
}

impl World {
    fn new(max_connections: usize) -> Self {
        Self {
            stack: Stack::new(0),
            max_connections,
            now: Duration::ZERO,
            to_stack: Vec::new(),
            to_guest: Vec::new(),
            is_broken: false,
            requested: Vec::new(),
            established: Vec::new(),
            numbers: BTreeMap::new(),
        }
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.below(16) {
            0 => self.send(some_bytes(input)),
            1 => self.send(&packets::prefixed(some_bytes(input))),
            2 => self.send(&packets::ip(
                input.u8(),
                input.u8(),
                0,
                0,
                some_bytes(input),
            )),
            3 => {
                let flags = input.u32();
                let payload = &ZEROS[..input.length().min(65_000)];
                self.send(&packets::ip(
                    input.u8(),
                    7,
                    (flags >> 16) as u8,
                    flags as u16,
                    payload,
                ));
            }
            4 => self.send(&packets::dhcp(input.u8(), some_bytes(input))),
            5..=8 => self.send_segment(input),
            9 => self.accept(),
            10 | 11 => self.serve(input),
            12 => self.now += Duration::from_millis(input.length() as u64 * 10),
            13 => drop(self.transmit(input.length())),
            _ => self.transmit_all(),
        }
    }

    /// Writes to the link, unless it is full.
    fn send(&mut self, bytes: &[u8]) {
        if self.to_stack.len() < ZEROS.len() * 2 {
            self.to_stack.extend_from_slice(bytes);
        }

        let settings = Settings {
            search: &["a.example".to_owned()],
            max_connections: self.max_connections,
        };
        let Ok((used, events)) = self.stack.receive(&self.to_stack, settings, self.now) else {
            self.is_broken = true;
            return;
        };
        self.to_stack = self.to_stack.split_off(used);

        for event in events {
            match event {
                Event::Connection(stream) => self.requested.push(stream),
                Event::Datagram(datagram) => {
                    let payload = datagram.payload();
                    self.stack
                        .send_udp(datagram.destination, datagram.source, payload);
                    self.stack.send_echo_reply(
                        *datagram.destination.ip(),
                        datagram.source,
                        payload,
                    );
                    self.stack.reject(&datagram);
                }
            }
        }
    }

    fn send_segment(&mut self, input: &mut Input<'_>) {
        const CONTROLS: [TcpControl; 5] = [
            TcpControl::None,
            TcpControl::Syn,
            TcpControl::Psh,
            TcpControl::Fin,
            TcpControl::Rst,
        ];

        let port = 1 + input.below(MAX_CONNECTIONS + 1) as u16;
        let control = CONTROLS[input.below(CONTROLS.len())];
        let expected = self.numbers.get(&port).copied().unwrap_or_default();
        let segment = Segment {
            port,
            control,
            numbers: Numbers {
                sequence: near(expected.sequence, input),
                acknowledgment: near(expected.acknowledgment, input),
            },
            window: u16::from(input.u8()) * 257,
            options: input.u8(),
            payload: &ZEROS[..input.length().min(65_000)],
        };
        self.send(&segment.frame());
    }

    fn accept(&mut self) {
        let context = &mut Context::from_waker(Waker::noop());
        let is_ready = |stream: &mut TcpStream| stream.poll_accept(context).is_ready();
        self.established
            .extend(self.requested.extract_if(.., is_ready));
    }

    fn serve(&mut self, input: &mut Input<'_>) {
        let context = &mut Context::from_waker(Waker::noop());
        let index = input.below(self.established.len());
        match (input.below(5), self.established.get(index)) {
            (0, Some(stream)) => drop(stream.poll_write(context, &ZEROS[..input.length()])),
            (1, Some(stream)) => {
                let check = &mut |bytes: &[u8]| assert!(bytes.len() <= 1 << 16);
                drop(stream.poll_read(context, input.length(), check));
            }
            (2, Some(stream)) => stream.shutdown(),
            (3, Some(_)) => drop(self.established.remove(index)),
            _ => drop(self.requested.pop()),
        }
    }

    /// Lets the guest take up to `limit` bytes. Returns false if there were none.
    fn transmit(&mut self, limit: usize) -> bool {
        let write = &mut |bytes: &[u8]| {
            let bytes = &bytes[..bytes.len().min(limit)];
            self.to_guest.extend_from_slice(bytes);
            Ok(bytes.len())
        };
        let written = self.stack.transmit(self.now, Waker::noop(), write);

        let checked = packets::check_frames(&self.to_guest, &mut self.numbers);
        self.to_guest = self.to_guest.split_off(checked);
        written.is_ok_and(|count| count > 0)
    }

    fn transmit_all(&mut self) {
        let has_ended = (0..1000).any(|_| !self.transmit(ZEROS.len()));
        assert!(has_ended, "the stack sends without end");
        // The proxy would spin on a deadline that has passed.
        assert!(self.stack.deadline().is_none_or(|at| at > self.now));
    }
}

fn some_bytes<'a>(input: &mut Input<'a>) -> &'a [u8] {
    let length = input.u8();
    input.bytes(length.into())
}

/// Returns `number`, or sometimes another one.
fn near(number: TcpSeqNumber, input: &mut Input<'_>) -> TcpSeqNumber {
    match input.below(8) {
        1 => number + input.length(),
        2 => number - input.length(),
        3 => TcpSeqNumber(number.0.wrapping_add(input.u32().cast_signed())),
        _ => number,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default of `--egress-connections`, and the proxy's spare ones.
    const CONNECTIONS: u16 = 2048 + 128;

    fn segment(world: &World, port: u16, control: TcpControl) -> Vec<u8> {
        let segment = Segment {
            port,
            control,
            numbers: world.numbers.get(&port).copied().unwrap_or_default(),
            window: u16::MAX,
            options: 0,
            payload: &[],
        };
        segment.frame()
    }

    /// docs/internals/egress.md states these figures.
    #[test]
    fn all_floods_together_take_at_most_81_mib_and_leave_little_behind() {
        let before = memory::live();
        let mut world = World::new(CONNECTIONS.into());

        let ((), peak) = memory::peak(|| {
            for control in [TcpControl::Syn, TcpControl::None] {
                for port in 1..=2 * CONNECTIONS {
                    world.send(&segment(&world, port, control));
                    if port % 256 == 0 {
                        world.accept();
                        world.transmit_all();
                    }
                }
            }
            world.accept();
            assert_eq!(world.established.len(), usize::from(CONNECTIONS));

            // From here on, the guest reads nothing.
            let context = &mut Context::from_waker(Waker::noop());
            for stream in &world.established {
                while stream.poll_write(context, &ZEROS).is_ready() {}
            }
            world.transmit(0);
            for id in 0..=u8::MAX {
                world.send(&packets::ip(17, 7, id, 0x3f00, &ZEROS[..1480]));
            }
            for _ in 0..10_000 {
                world.send(&packets::dhcp(1, &[]));
            }
            assert!(world.stack.is_blocked());
        });
        assert!((73 << 20..81 << 20).contains(&peak), "{peak} bytes");

        world.to_stack = Vec::new();
        world.established = Vec::new();
        world.requested = Vec::new();
        for _ in 0..2 {
            while world.transmit(ZEROS.len()) {}
            world.now += Duration::from_secs(60);
        }
        world.numbers.clear();
        let idle = memory::live() - before;
        assert!(idle < 16 << 10, "{idle} bytes");
    }
}
