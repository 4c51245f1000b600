//! The result of `fpagent cp`.

use std::sync::atomic::Ordering::Relaxed;

use guest::files::Meter;
use serde::Serialize;
use units::show_size;

use crate::output::printable;

/// The result of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyView {
    /// Copied files.
    pub files: u64,
    /// Transferred bytes.
    pub bytes: u64,
    /// Files that existed already, with the same content.
    pub same_files: u64,
    /// Bytes that existed already.
    pub same_bytes: u64,
    /// Devices, sockets and pipes, which are not copied.
    pub left_out: u64,
    /// Links that were not copied because they point outside the copied directory.
    pub links_left_out: u64,
    /// Files that were deleted during the copy.
    pub gone: u64,
    /// Paths of the first objects that were not copied.
    pub left_out_paths: Vec<String>,
}

impl From<&Meter> for CopyView {
    fn from(meter: &Meter) -> Self {
        let left_out_paths = meter
            .left_out_paths
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        Self {
            files: meter.files.load(Relaxed),
            bytes: meter.bytes.load(Relaxed),
            same_files: meter.same.load(Relaxed),
            same_bytes: meter.spared.load(Relaxed),
            left_out: meter.left_out.load(Relaxed),
            links_left_out: meter.links_left_out.load(Relaxed),
            gone: meter.gone.load(Relaxed),
            left_out_paths: left_out_paths
                .iter()
                .map(|path| String::from_utf8_lossy(path).into_owned())
                .collect(),
        }
    }
}

impl CopyView {
    /// Returns the line for table format.
    pub fn line(&self) -> String {
        let mut line = format!(
            "{} copied, {}",
            show_files(self.files),
            show_size(self.bytes)
        );
        if self.same_bytes > 0 || self.same_files > 0 {
            let there = show_size(self.same_bytes);
            line.push_str(&format!("; {there} were there already"));
            if self.same_files > 0 {
                line.push_str(&format!(" ({})", show_files(self.same_files)));
            }
        }
        line
    }

    /// Returns the warnings, one line each.
    pub fn warnings(&self) -> Vec<String> {
        let omissions = [
            (
                self.links_left_out,
                "link that points out of the tree was left out",
                "links that point out of the tree were left out",
            ),
            (
                self.left_out,
                "thing that is no file (a device, a socket or a pipe) was left out",
                "things that are no files (devices, sockets or pipes) were left out",
            ),
            (
                self.gone,
                "file was deleted before it was copied",
                "files were deleted before they were copied",
            ),
        ];

        let mut all = Vec::new();
        for (count, singular, plural) in omissions {
            match count {
                0 => {}
                1 => all.push(format!("1 {singular}")),
                _ => all.push(format!("{count} {plural}")),
            }
        }

        if !self.left_out_paths.is_empty() {
            // The paths come from a guest, and must not control the terminal.
            let named = printable(&self.left_out_paths.join(", ")).into_owned();
            let more = (self.left_out + self.links_left_out)
                .saturating_sub(self.left_out_paths.len() as u64);
            all.push(match more {
                0 => format!("left out: {named}"),
                more => format!("left out: {named}, and {more} more"),
            });
        }
        all
    }
}

pub fn show_files(count: u64) -> String {
    match count {
        1 => "1 file".to_owned(),
        count => format!("{count} files"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_of_a_copy() {
        let view = CopyView {
            files: 2,
            bytes: 3 << 20,
            ..CopyView::default()
        };
        assert_eq!(view.line(), "2 files copied, 3M");
        assert!(view.warnings().is_empty());
        let view = CopyView {
            files: 1,
            same_files: 1,
            same_bytes: 5,
            links_left_out: 3,
            left_out: 1,
            left_out_paths: vec!["a/socket".to_owned(), "up".to_owned()],
            ..CopyView::default()
        };
        assert_eq!(
            view.line(),
            "1 file copied, 0; 5B were there already (1 file)"
        );
        assert_eq!(
            view.warnings(),
            [
                "3 links that point out of the tree were left out",
                "1 thing that is no file (a device, a socket or a pipe) was left out",
                "left out: a/socket, up, and 2 more"
            ]
        );
    }
}
