//! Prints the results of a map, whether it runs here or in the cluster.

use std::{
    cell::RefCell,
    io::{self, Write as _},
    time::Duration,
};

use proto::v1::MapResult;

use crate::context::Context;
use client::map::result::{ItemView, ReduceView};
use client::{
    failure::{Failure, FailureKind},
    progress::Progress,
};

/// The printed results and the progress line.
pub(crate) struct Shown<'a> {
    context: &'a Context,
    pub progress: Progress,
    results: RefCell<Vec<ItemView>>,
}

impl<'a> Shown<'a> {
    /// Starts with a map of `items` items.
    pub fn new(context: &'a Context, items: u64) -> Self {
        Self {
            context,
            progress: Progress::things("mapping", items),
            results: RefCell::default(),
        }
    }

    /// Returns the results so far.
    pub fn results(&self) -> Vec<ItemView> {
        self.results.borrow().clone()
    }

    /// Prints a result.
    pub fn show(&self, result: MapResult) -> Result<(), Failure> {
        let view = ItemView::from(result);
        self.progress.another();
        let shown = self.progress.aside(|| {
            if self.context.for_people() {
                view.print(&mut io::stdout().lock(), &mut io::stderr().lock())
            } else {
                let mut out = io::stdout().lock();
                serde_json::to_writer(&mut out, &view)?;
                out.write_all(b"\n")?;
                out.flush()
            }
        });
        self.results.borrow_mut().push(view);
        Ok(shown?)
    }

    /// Prints a summary. Returns a failure if an item failed.
    pub fn tell(&self, took: Duration) -> Result<(), Failure> {
        let results = self.results.borrow();
        let failed: Vec<&ItemView> = results.iter().filter(|one| !one.is_good()).collect();
        let repeated = results.iter().filter(|one| one.attempts > 1).count();
        if self.context.for_people() {
            self.progress.aside(|| {
                eprintln!(
                    "{} items in {:.1} s, {} failed, {repeated} repeated",
                    results.len(),
                    took.as_secs_f64(),
                    failed.len(),
                );
            });
        }
        let Some(first) = failed.iter().min_by_key(|one| one.index) else {
            return Ok(());
        };
        let first = format!("{}: {}", first.index, first.why());
        Err(items_failed(failed.len(), results.len(), &first))
    }

    /// Prints the result of `--reduce`, and returns its exit code.
    pub fn show_reduced(&self, reduced: MapResult) -> Result<(), Failure> {
        let code = reduced.exit_code.unwrap_or_default();
        self.progress.aside(|| {
            let mut out = io::stdout().lock();
            if self.context.for_people() {
                out.write_all(&reduced.stdout)?;
                io::stderr().lock().write_all(&reduced.stderr)?;
            } else {
                serde_json::to_writer(&mut out, &ReduceView::from(reduced))?;
                out.write_all(b"\n")?;
            }
            out.flush()
        })?;
        ended_with(code)
    }
}

/// Creates the failure for a map with failed items. `first` is the number and the reason of the
/// first one.
pub(crate) fn items_failed(failed: usize, count: usize, first: &str) -> Failure {
    let message = format!("{failed} of {count} items failed, the first of them {first}");
    Failure::refused(message, "")
}

/// Returns the exit code of `--reduce`.
pub(crate) fn ended_with(code: u32) -> Result<(), Failure> {
    match u8::try_from(code).unwrap_or(u8::MAX) {
        0 => Ok(()),
        code => Err(Failure::new(FailureKind::Guest(code), "", "")),
    }
}
