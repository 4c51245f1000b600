//! `fpagent logs`: prints the console output of a VM.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use proto::v1::{ReadLogsRequest, ReadLogsResponse};
use tonic::{Request, Streaming};

use super::{exec, service::Service};
use crate::{args::watch::LogsArgs, context::Context, follow::Followed};
use client::{failure::Failure, reach::broken};

/// After a VM moved, its log is read again from the beginning. This many bytes of the last output
/// are searched in it, to find where to continue.
const SEAM: usize = 256;
/// Time limit for that search. The stored output arrives at once.
const SEAM_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &Context, args: LogsArgs) -> Result<(), Failure> {
    if let Some(name) = args.service {
        let service = Service::find(&context.reach()?, &args.vm, name).await?;
        return exec::attend(&context.reach()?, service.logs(args.follow)).await;
    }

    let mut vm = Followed::of(context, &args.vm).await?;
    let mut printed = Printed::default();
    loop {
        let mut stream = open(context, &vm.id, args.follow).await?;
        loop {
            match stream.message().await {
                Ok(Some(part)) => printed.print(&part.chunk)?,
                Ok(None) => break,
                Err(status) if std::error::Error::source(&status).is_some() => {
                    return Err(broken(&status, "run the command again to continue"));
                }
                Err(status) => return Err(status.into()),
            }
        }
        if !args.follow || !vm.has_moved(context).await? {
            return Ok(());
        }
        // The log has moved with the VM, and starts from its beginning.
        printed.begins_anew();
    }
}

pub(super) async fn open(
    context: &Context,
    vm: &str,
    follow: bool,
) -> Result<Streaming<ReadLogsResponse>, Failure> {
    let vm = vm.to_owned();
    let request = ReadLogsRequest { vm, follow };
    let reach = context.reach()?;
    // With `-f` there is no deadline on the stream; the time limit applies only to its beginning.
    let begun = reach.call(async |attempt| {
        let request = if follow {
            Request::new(request.clone())
        } else {
            attempt.request(request.clone())
        };
        attempt.vms().read_logs(request).await
    });
    begun.await
}

/// Remembers the last output, so that nothing is printed twice when a log is read again.
#[derive(Debug, Default)]
struct Printed {
    /// The last printed bytes, at most `SEAM`.
    last: Vec<u8>,
    /// While a log is read again: its output so far, and when that began. `None` once `last` was
    /// found in it.
    again: Option<(Vec<u8>, Instant)>,
}

impl Printed {
    fn begins_anew(&mut self) {
        self.again = (!self.last.is_empty()).then(|| (Vec::new(), Instant::now()));
    }

    fn print(&mut self, chunk: &[u8]) -> io::Result<()> {
        let new = self.new_of(chunk);
        let mut out = io::stdout().lock();
        out.write_all(&new)?;
        out.flush()
    }

    /// Returns the part of `chunk` that was not printed before.
    fn new_of(&mut self, chunk: &[u8]) -> Vec<u8> {
        let new = match self.again.take() {
            None => chunk.to_vec(),
            Some((mut again, since)) => {
                again.extend_from_slice(chunk);
                let mut windows = again.windows(self.last.len());
                match windows.rposition(|window| window == self.last) {
                    Some(at) => again.split_off(at + self.last.len()),
                    // The last output is too old, and the log no longer has it.
                    None if since.elapsed() > SEAM_TIMEOUT => again,
                    None => {
                        self.again = Some((again, since));
                        return Vec::new();
                    }
                }
            }
        };
        self.last.extend_from_slice(&new);
        self.last.drain(..self.last.len().saturating_sub(SEAM));
        new
    }
}

#[cfg(test)]
mod tests {
    use super::Printed;

    #[test]
    fn a_log_that_begins_anew_is_printed_from_where_it_was() {
        let mut printed = Printed::default();
        assert_eq!(printed.new_of(b"one\ntwo\n"), b"one\ntwo\n");
        assert_eq!(printed.new_of(b"three\n"), b"three\n");
        printed.begins_anew();
        // The chunks may be split anywhere.
        for chunk in [&b"one\nt"[..], b"wo\nth", b"ree"] {
            assert_eq!(printed.new_of(chunk), b"");
        }
        assert_eq!(printed.new_of(b"\nfour\n"), b"four\n");
        assert_eq!(printed.new_of(b"five\n"), b"five\n");
    }
}
