//! Reaches agents and prints results as the global options say.

use std::{
    cell::OnceCell,
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use client::{failure::Failure, reach::Reach};
use serde::Serialize;

use crate::{
    args::{Format, Global},
    destination::Destination,
    output::{self, Row, Summary},
};

/// What every command gets: the global options.
pub struct Context {
    /// The global options.
    pub global: Global,
    /// Decided once, so that a command stays with its cluster when another one switches the login.
    destination: OnceCell<Result<Destination, Failure>>,
}

impl Context {
    pub fn new(global: Global) -> Self {
        Self {
            global,
            destination: OnceCell::new(),
        }
    }

    /// The cluster that this command calls.
    pub fn destination(&self) -> Result<&Destination, Failure> {
        let destination = self
            .destination
            .get_or_init(|| Destination::of(&self.global));
        destination.as_ref().map_err(Failure::clone)
    }

    /// Connects to the cluster, with the time limit of `--timeout`.
    pub fn reach(&self) -> Result<Reach, Failure> {
        self.reach_for(self.global.timeout())
    }

    /// Like [`Self::reach`], for a request that may first wait `queue_ms` for room.
    pub fn reach_queued(&self, queue_ms: u64) -> Result<Reach, Failure> {
        let queue = Duration::from_millis(queue_ms);
        let reach = self.reach_for(self.global.timeout() + queue)?;
        Ok(reach.retrying_for(self.global.timeout.unwrap_or_default() + queue))
    }

    /// Connects to the cluster, with the given time limit for each call.
    pub fn reach_for(&self, timeout: Duration) -> Result<Reach, Failure> {
        let reach = match self.destination()? {
            Destination::Agents(addresses) => {
                Reach::for_user(addresses, self.global.certs.as_deref(), timeout)?
            }
            Destination::Gateway { gateway, .. } => Reach::through_gateway(gateway, timeout)?,
        };
        Ok(reach.retrying_for(self.global.timeout.unwrap_or_default()))
    }

    pub fn format(&self) -> Format {
        self.global.output
    }

    /// True for tables, false for JSON and YAML.
    pub fn for_people(&self) -> bool {
        matches!(self.format(), Format::Table | Format::Wide)
    }

    /// Prints a list. On a terminal, a table has only the columns that fit.
    pub fn list<T: Serialize + Row>(&self, items: &[T]) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        let width = rustix::termios::tcgetwinsize(&out).map_or(0, |size| size.ws_col);
        if self.format() != Format::Table || width == 0 {
            return Ok(output::list(&mut out, self.format(), items)?);
        }

        let hidden = output::fitted(&mut out, items, width.into())?;
        if !hidden.is_empty() {
            eprintln!("-o wide also shows {}", hidden.join(", "));
        }
        Ok(())
    }

    /// Like [`Self::list`]. Unless `all` is set, a table leaves out the cache of builds.
    pub fn list_with_cache<T: Serialize + Row>(
        &self,
        mut items: Vec<T>,
        all: bool,
        is_cache: fn(&T) -> bool,
    ) -> Result<(), Failure> {
        let count = items.len();
        if self.for_people() && !all {
            items.retain(|item| !is_cache(item));
        }

        self.list(&items)?;
        if items.len() < count {
            eprintln!(
                "--all also shows {} of the cache of builds",
                count - items.len()
            );
        }
        Ok(())
    }

    /// Prints one object: as a table with one row, or as JSON or YAML.
    pub fn one<T: Serialize + Row>(&self, item: T) -> Result<(), Failure> {
        if self.for_people() {
            self.list(&[item])
        } else {
            self.data(&item)
        }
    }

    /// Prints one object with all of its fields, or its summary on a terminal.
    pub fn show<T: Summary>(&self, item: &T) -> Result<(), Failure> {
        if self.format() == Format::Table && io::stdout().is_terminal() {
            return Ok(output::summary(&mut io::stdout().lock(), item)?);
        }
        Ok(output::object(
            &mut io::stdout().lock(),
            self.format(),
            item,
        )?)
    }

    pub fn data<T: Serialize>(&self, item: &T) -> Result<(), Failure> {
        Ok(output::data(&mut io::stdout().lock(), self.format(), item)?)
    }

    /// Prints the next items of a stream: each as a line of `text`, a line of JSON, or a document of YAML.
    pub fn stream<T: Serialize>(
        &self,
        items: impl Iterator<Item = T>,
        text: impl Fn(&T) -> String,
    ) -> Result<(), Failure> {
        let mut all = Vec::new();
        for item in items {
            match self.format() {
                Format::Table | Format::Wide => {
                    writeln!(all, "{}", output::printable(&text(&item)))?
                }
                Format::Json => {
                    serde_json::to_writer(&mut all, &item).map_err(io::Error::from)?;
                    all.push(b'\n');
                }
                Format::Yaml => {
                    all.extend_from_slice(b"---\n");
                    output::data(&mut all, Format::Yaml, &item)?;
                }
            }
        }
        let mut out = io::stdout().lock();
        out.write_all(&all)?;
        Ok(out.flush()?)
    }

    /// Prints lines of a name and a value. Only for tables.
    pub fn lines(&self, lines: &[(&'static str, String)]) -> Result<(), Failure> {
        for (name, value) in lines {
            self.say(format_args!("{name:10}{value}"))?;
        }
        Ok(())
    }

    /// Prints a line of text. Only for tables.
    pub fn say(&self, line: impl std::fmt::Display) -> Result<(), Failure> {
        Ok(writeln!(io::stdout().lock(), "{line}")?)
    }
}
