//! Reads the inputs of a map's items.

use std::{io::ErrorKind, path::Path};

use client::failure::Failure;
use domain::{MAP_ITEMS, MAP_JOB};

use crate::{
    args::map::{MAX_ITEMS, MapArgs},
    limited, text,
};

/// What a map can take. All input stays in memory until the items are done.
struct Limits {
    items: u32,
    file_bytes: u64,
    description: &'static str,
}

const ATTACHED: Limits = Limits {
    items: MAX_ITEMS,
    file_bytes: 256 << 20,
    description: "a map has at most 1,000,000 items, with 256 MiB of input",
};
const DETACHED: Limits = Limits {
    items: MAP_ITEMS,
    // The cluster checks the exact size. A file in UTF-16, with Windows' line ends, is larger than its items.
    file_bytes: 4 * MAP_JOB,
    description: "with --detach, a map has at most 10,000 items, with 512 KiB of input",
};

/// Returns the input of each item: a line of `--input`, or nothing.
pub(super) fn inputs(args: &MapArgs) -> Result<Vec<Option<Vec<u8>>>, Failure> {
    let Some(path) = &args.input else {
        let count = args.count.unwrap_or(0) as usize;
        return Ok(vec![None; count]);
    };
    let limits = if args.detach { DETACHED } else { ATTACHED };
    let too_large = || {
        Failure::refused(
            format!("{} is too large: {}", path.display(), limits.description),
            "split it, or pass the data in files, with `fpagent cp` or in the image",
        )
    };

    let bytes =
        limited::read_path(path, limits.file_bytes).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => too_large(),
            _ => Failure::refused(format!("{} cannot be read: {error}", path.display()), ""),
        })?;

    let mut text = match text::decode(&bytes) {
        Ok(text) if text.trim_end().contains('\r') => return Err(bad_lines(path)),
        Ok(text) => text.into_bytes(),
        Err(error) if text::has_byte_order_mark(&bytes) => {
            let problem = format!("{} has a byte order mark, but {error}", path.display());
            return Err(Failure::refused(problem, "save it as UTF-8"));
        }
        // Binary input stays as it is.
        Err(_) => bytes,
    };
    while text.pop_if(|byte| b"\r\n".contains(byte)).is_some() {}
    if text.is_empty() || (text.contains(&b'\r') && !text.contains(&b'\n')) {
        return Err(bad_lines(path));
    }

    // Count before splitting: a short line takes far more memory than its bytes.
    if text.iter().filter(|byte| **byte == b'\n').count() >= limits.items as usize {
        return Err(too_large());
    }
    let lines = text.split(|byte| *byte == b'\n');
    let item = |line: &[u8]| Some([line.strip_suffix(b"\r").unwrap_or(line), b"\n"].concat());
    Ok(lines.map(item).collect())
}

fn bad_lines(path: &Path) -> Failure {
    Failure::refused(
        format!(
            "{} is empty, or a line ends with a carriage return alone",
            path.display()
        ),
        "each line is one item's input, and ends with LF or CRLF",
    )
}
