//! `fptest`: loads and faults for tests. Only the tiny image has this program, and its kernel command line starts it.

mod beat;
mod churn;
mod compare;
mod echo;
mod fill;
mod hostile;
mod pulse;
mod sys;

use std::{
    collections::BTreeMap, fs::File, io, os::fd::AsFd as _, path::PathBuf, process::ExitCode,
    time::Duration,
};

use test_guest::pages::PAGE_SIZE;

const USAGE: &str = "\
usage: fptest pulse --disk FILE [--raw DEVICE [--raw-offset 0]] [--interval-ms 100]
       fptest beat [--interval-ms 50]
       fptest churn [--mib 64] [--disk FILE]
       fptest fill [--mib 64] [--rate MIB]
       fptest echo --port NAME
       fptest flock
       fptest compare --reference FILE --tested FILE [--seed 1]
       fptest hostile --kind KIND

pulse  writes numbered records with checksums to memory, to FILE (synced) and to standard output;
       with --raw also to 2.3 MiB of a block device, without caching
beat   prints a mark at each interval
churn  rewrites and zeroes memory as fast as possible on each processor, and checks the previous
       content; with --disk also rewrites the blocks of a file
fill   fills memory once; with --rate also rewrites this many MiB of it per second
echo   sends back all data that arrives at a virtio-serial port
flock  locks the file that is its standard input, or fails at once
compare
       makes the same random changes to both files, and fails when they differ; each line of
       input is a number of steps
hostile
       replaces the agent with one that violates the protocol, to test the host. Kinds: silent deaf
       rubbish zeros version another length endless tiny overrun opens credits foreign; honest runs
       the real agent; name uses the VM's name as the kind
";

/// The options that a command has not used yet.
struct Options<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Options<'a> {
    fn required(&mut self, name: &str) -> io::Result<&'a str> {
        self.0
            .remove(name)
            .ok_or_else(|| usage(format!("{name} is missing")))
    }

    /// Returns `default` if the option is missing. Only a default can be 0.
    fn number(&mut self, name: &str, default: usize) -> io::Result<usize> {
        match self.0.remove(name).map(|value| (value, value.parse())) {
            None => Ok(default),
            Some((_, Ok(number))) if number > 0 || default == 0 => Ok(number),
            Some((value, _)) => Err(usage(format!(
                "{name} needs a number of at least 1, not {value:?}"
            ))),
        }
    }

    fn interval(&mut self, default: usize) -> io::Result<Duration> {
        Ok(Duration::from_millis(
            self.number("--interval-ms", default)? as u64,
        ))
    }

    /// Returns the arguments of a command, if it has used all options.
    fn finish<T>(&self, arguments: T) -> io::Result<T> {
        match self.0.keys().next() {
            Some(name) => Err(usage(format!("there is no option {name}"))),
            None => Ok(arguments),
        }
    }
}

fn usage(problem: String) -> io::Error {
    io::Error::other(format!("{problem}\n{USAGE}"))
}

fn run(command: &str, words: &[String]) -> io::Result<()> {
    let (pairs, []) = words.as_chunks() else {
        return Err(usage("each option needs a value".to_owned()));
    };
    let mut options = Options(
        pairs
            .iter()
            .map(|[name, value]| (&**name, &**value))
            .collect(),
    );
    match command {
        "pulse" => {
            let offset = options.number("--raw-offset", 0)?;
            if !offset.is_multiple_of(PAGE_SIZE) {
                return Err(usage(format!(
                    "--raw-offset needs a multiple of {PAGE_SIZE}"
                )));
            }
            let raw = options.0.remove("--raw").map(|device| pulse::Raw {
                device: device.into(),
                offset: offset as u64,
            });
            let (disk, interval) = (options.required("--disk")?.into(), options.interval(100)?);
            pulse::run(&options.finish(pulse::Pulse {
                disk,
                raw,
                interval,
            })?)
        }
        "beat" => {
            let interval = options.interval(50)?;
            beat::run(options.finish(interval)?)
        }
        "churn" => {
            let (mib, disk) = (
                options.number("--mib", 64)?,
                options.0.remove("--disk").map(PathBuf::from),
            );
            churn::run(&options.finish(churn::Churn { mib, disk })?)
        }
        "fill" => {
            let (mib, rate) = (options.number("--mib", 64)?, options.number("--rate", 0)?);
            fill::run(&options.finish(fill::Fill { mib, rate })?)
        }
        "echo" => {
            let port = options.required("--port")?;
            echo::run(options.finish(port)?)
        }
        "flock" => {
            let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            Ok(options.finish(input)?.try_lock()?)
        }
        "compare" => {
            let compare = compare::Compare {
                reference: options.required("--reference")?.into(),
                tested: options.required("--tested")?.into(),
                seed: options.number("--seed", 1)? as u64,
            };
            compare::run(&options.finish(compare)?)
        }
        "hostile" => {
            let kind = options.required("--kind")?;
            hostile::run(options.finish(kind)?)
        }
        _ => Err(usage(format!("there is no command {command}"))),
    }
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, options)) = words.split_first().filter(|(first, _)| *first != "--help")
    else {
        print!("{USAGE}");
        return ExitCode::SUCCESS;
    };
    match run(command, options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("fptest {command}: {error}");
            ExitCode::FAILURE
        }
    }
}
