//! What has happened in a run, and the first invariant that it has violated.

use std::{
    collections::BTreeMap,
    fmt::{Arguments, Display},
    hash::{DefaultHasher, Hasher as _},
    io::{self, Write as _},
    process,
    sync::LazyLock,
};

use parking_lot::Mutex;

use super::time;

#[derive(Default)]
struct Trace {
    is_printed: bool,
    digest: DefaultHasher,
    counts: BTreeMap<&'static str, u64>,
    violation: Option<String>,
}

static TRACE: LazyLock<Mutex<Trace>> = LazyLock::new(Mutex::default);

/// Prints all further events.
pub fn print() {
    TRACE.lock().is_printed = true;
}

/// Adds a line to the trace. Takes the arguments of `format!`.
macro_rules! event {
    ($($argument:tt)*) => {
        $crate::runtime::trace::record(format_args!($($argument)*))
    };
}
pub(crate) use event;

pub fn record(event: Arguments<'_>) {
    let line = format!("{:8.3} {event}", time::now().as_secs_f64());
    let mut trace = TRACE.lock();
    trace.digest.write(line.as_bytes());
    if trace.is_printed && writeln!(io::stdout(), "{line}").is_err() {
        // The reader has seen enough.
        process::exit(1);
    }
}

/// Counts something that is too frequent for the trace, or that the summary shows.
pub fn count(what: &'static str) {
    *TRACE.lock().counts.entry(what).or_default() += 1;
}

pub fn counts() -> BTreeMap<&'static str, u64> {
    TRACE.lock().counts.clone()
}

/// Two runs with the same digest had the same events at the same times.
pub fn digest() -> u64 {
    TRACE.lock().digest.finish()
}

/// Makes the run fail after the current step.
pub fn violate(invariant: impl Display) {
    event!("VIOLATION: {invariant}");
    let mut trace = TRACE.lock();
    trace.violation.get_or_insert_with(|| invariant.to_string());
}

pub fn violation() -> Option<String> {
    TRACE.lock().violation.clone()
}
