//! Compares the state of two machines' devices, as QEMU saves it.

use std::{collections::BTreeMap, fs, ops::Range};

use anyhow::Context as _;
use memchr::memmem;
use qemu::{
    machine::{
        Machine,
        capture::{AfterCapture, Mode},
    },
    names::StreamName,
};

use super::Host;

const END_OF_RAM: &[u8] = b"\0\0\0\0\0\0\0\x10\x7e\0\0\0\x01";
const SECTION_FULL: u8 = 0x04;
const SECTION_FOOTER: u8 = 0x7e;
/// The registers of the real-time clock that QEMU computes from the host's clock while it saves them. They follow the
/// section's version. The clock's base and offset are compared.
const TIME_OF_DAY: Range<usize> = 4..14;

/// The content of each section, by its name and instance.
pub type Devices = BTreeMap<String, Vec<u8>>;

/// Captures a paused machine as the snapshot `name`, and returns the sections of its devices.
pub async fn saved(host: &Host, machine: &mut Machine, name: &str) -> anyhow::Result<Devices> {
    host.capture(machine, name, Mode::Paused, false, AfterCapture::StayPaused)
        .await?;
    let stream = fs::read(host.engine.layout.stream(&StreamName(name.into())))?;
    let pages_end = memmem::rfind(&stream, END_OF_RAM).context("the stream has no pages")?;

    let mut rest = &stream[pages_end + END_OF_RAM.len()..];
    let mut devices = Devices::new();
    while let [SECTION_FULL, a, b, c, d, length, section @ ..] = rest {
        let (name, section) = section.split_at(usize::from(*length));
        let (instance, content) = section.split_at(4);

        // A section does not state its length. Its footer repeats its id.
        let footer = [SECTION_FOOTER, *a, *b, *c, *d];
        let end = memmem::find(content, &footer).context("a section has no footer")?;
        let name = format!("{} {instance:?}", String::from_utf8_lossy(name));
        let mut state = content[..end].to_vec();
        if name.starts_with("mc146818rtc") {
            state[TIME_OF_DAY].fill(0);
        }
        devices.insert(name, state);
        rest = &content[end + footer.len()..];
    }
    anyhow::ensure!(devices.len() > 8, "too few devices: {:?}", devices.keys());
    Ok(devices)
}

/// Describes each section that differs, with the offsets of its differing bytes.
pub fn differences(a: &Devices, b: &Devices) -> Vec<String> {
    if !a.keys().eq(b.keys()) {
        return vec![format!("{:?} and {:?}", a.keys(), b.keys())];
    }

    let differing = a.iter().zip(b.values()).filter(|((_, a), b)| a != b);
    Vec::from_iter(differing.map(|((name, a), b)| {
        let offsets = (0..a.len().max(b.len())).filter(|at| a.get(*at) != b.get(*at));
        let bytes = Vec::from_iter(offsets.take(16).map(|at| (at, a.get(at), b.get(at))));
        format!("{name}: {bytes:?}")
    }))
}
