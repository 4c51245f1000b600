//! Reads the inputs of a map's items.

use std::{
    fs::File,
    io::{self, Read as _},
};

use client::failure::Failure;

use crate::{args::map::MapArgs, text};

/// Returns the input of each item: a line of `--input`, or nothing.
pub(super) fn inputs(args: &MapArgs) -> Result<Vec<Option<Vec<u8>>>, Failure> {
    let Some(path) = &args.input else {
        let count = args.count.unwrap_or(0) as usize;
        return Ok(vec![None; count]);
    };

    let mut text = Vec::new();
    let read = if path.as_os_str() == "-" {
        io::stdin().take(MAX_INPUT + 1).read_to_end(&mut text)
    } else {
        File::open(path).and_then(|file| file.take(MAX_INPUT + 1).read_to_end(&mut text))
    };
    read.map_err(|error| {
        Failure::refused(format!("{} cannot be read: {error}", path.display()), "")
    })?;
    if text.len() as u64 > MAX_INPUT {
        return Err(Failure::refused(
            "the items' input is more than 256 MiB",
            "pass it in files, with `fpagent cp` or in the image",
        ));
    }

    let lines: Vec<_> = text::lines(text).into_iter().map(Some).collect();
    if lines.is_empty() {
        Err(Failure::refused(
            format!("{} is empty", path.display()),
            "each line is one item's input",
        ))
    } else {
        Ok(lines)
    }
}

/// Largest input of all items together, bytes. It stays in memory until the items are done.
const MAX_INPUT: u64 = 256 << 20;
