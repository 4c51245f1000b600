//! `fpagent screenshot`: saves the picture of a VM's screen.

use std::{
    io::{self, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
};

use client::{ask, failure::Failure};
use proto::v1::ScreenshotRequest;
use serde::Serialize;
use units::millis;

use crate::{args::screen::ScreenshotArgs, context::Context, local_file};

/// A saved picture, for JSON and YAML.
#[derive(Serialize)]
struct Saved {
    file: String,
    width: u32,
    height: u32,
    checksum: String,
}

pub(crate) async fn run(context: &Context, args: ScreenshotArgs) -> Result<(), Failure> {
    // Another owner's VM is named OWNER/NAME.
    let default = || PathBuf::from(format!("{}.png", args.vm.replace('/', "-")));
    let file = args.file.clone().unwrap_or_else(default);
    let is_piped = file == Path::new("-");
    if is_piped && io::stdout().is_terminal() {
        return Err(Failure::usage("a picture is no text", "name a file"));
    }

    let request = ScreenshotRequest {
        vm: args.vm,
        max_width: args.max_width.unwrap_or(0),
        changed_from: args.changed_from.unwrap_or_default(),
        still_ms: u32::try_from(args.still.map_or(0, millis)).unwrap_or(u32::MAX),
        ignored_pixels: args.ignore_pixels,
    };
    let reach = context.reach()?;
    let picture = ask!(reach, screens.screenshot, request.clone())?;
    if is_piped {
        let mut out = io::stdout().lock();
        out.write_all(&picture.png)?;
        return Ok(out.flush()?);
    }

    let saved = Saved {
        file: file.display().to_string(),
        width: picture.width,
        height: picture.height,
        checksum: picture.checksum,
    };
    local_file::write(&file, &picture.png)
        .map_err(|error| Failure::refused(format!("cannot write {}: {error}", saved.file), ""))?;

    if !context.for_people() {
        return context.data(&saved);
    }
    context.say(format_args!(
        "{}: {}x{}, checksum {}",
        saved.file, saved.width, saved.height, saved.checksum
    ))
}
