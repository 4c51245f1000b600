//! Progress display on a terminal. Prints nothing if standard error is not a terminal.

use std::{io::IsTerminal as _, time::Duration};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// A progress line on standard error. It disappears when this is dropped.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    /// Shows a spinner, for work of unknown length.
    pub fn spinner(text: impl Into<String>) -> Self {
        let bar = ProgressBar::with_draw_target(None, target())
            .with_style(ProgressStyle::default_spinner())
            .with_message(text.into());
        bar.enable_steady_tick(Duration::from_millis(120));
        Self(bar)
    }

    /// Shows nothing.
    pub fn none() -> Self {
        Self(ProgressBar::hidden())
    }

    /// Shows a bar for `total` bytes.
    pub fn bytes(text: impl Into<String>, total: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(total), target()).with_message(text.into());
        if let Ok(style) =
            ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}")
        {
            bar.set_style(style);
        }
        Self(bar)
    }

    /// Shows a counter for `total` items.
    pub fn things(text: impl Into<String>, total: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(total), target()).with_message(text.into());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} {pos} of {len}") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(Duration::from_millis(120));
        Self(bar)
    }

    /// Shows transferred bytes, for a transfer whose total becomes known on the way.
    pub fn flow(text: impl Into<String>) -> Self {
        let bar = ProgressBar::with_draw_target(Some(0), target()).with_prefix(text.into());
        if let Ok(style) = ProgressStyle::with_template(
            "{spinner} {prefix} {msg} {bytes} of {total_bytes} {bytes_per_sec}",
        ) {
            bar.set_style(style);
        }
        Self(bar)
    }

    /// Sets the transferred bytes, the total so far, and a text to show beside them.
    pub fn at_of(&self, bytes: u64, total: u64, more: String) {
        self.0.set_length(total.max(bytes));
        self.0.set_position(bytes);
        self.0.set_message(more);
        self.0.tick();
    }

    /// Runs `print` while the progress line is hidden, so that the two do not mix.
    pub fn aside<T>(&self, print: impl FnOnce() -> T) -> T {
        self.0.suspend(print)
    }

    /// Counts one more item as done.
    pub fn another(&self) {
        self.0.inc(1);
    }

    /// Returns whether nothing is shown, because standard error is not a terminal.
    pub fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// Changes the text.
    pub fn say(&self, text: String) {
        self.0.set_message(text);
    }

    /// Sets the number of bytes or items that are done.
    pub fn at(&self, bytes: u64) {
        self.0.set_position(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn target() -> ProgressDrawTarget {
    if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    }
}
