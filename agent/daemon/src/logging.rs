//! The agent's log: written to standard error, as text or as JSON.

use std::io::{IsTerminal as _, stderr};

use common::options::LogFormat;
use tracing_subscriber::{EnvFilter, fmt, prelude::*};

/// Starts logging. The environment variable `RUST_LOG` selects what is logged.
pub(super) fn start_logging(format: LogFormat) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=off"));
    let registry = tracing_subscriber::registry().with(filter);
    // Log lines that cannot be written are dropped. Reporting the error on standard error, which may be on the same
    // full disk, would panic.
    match format {
        LogFormat::Text => registry
            .with(
                fmt::layer()
                    .log_internal_errors(false)
                    .with_ansi(stderr().is_terminal())
                    .with_writer(stderr),
            )
            .init(),
        LogFormat::Json => registry
            .with(
                fmt::layer()
                    .json()
                    .log_internal_errors(false)
                    .with_writer(stderr),
            )
            .init(),
    }
}
