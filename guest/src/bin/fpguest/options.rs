//! Parses the command line. Called by `main`.

use std::path::PathBuf;
use std::time::Duration;

use fp_guest::pages::PAGE_SIZE;

use crate::agent::local::Ask;
use crate::churn::Churn;
use crate::fill::Fill;
use crate::pulse::{Pulse, Raw};

/// A command with its options.
#[derive(Debug, PartialEq)]
pub enum Command {
    /// `fpguest agent`
    Agent,
    /// `fpguest entrypoint`
    Entrypoint,
    /// `fpguest fork`, `exit`, `wait`, `get`, `identity` or `watch`
    Ask(Ask),
    /// `fpguest up`
    Up,
    /// `fpguest pulse`
    Pulse(Pulse),
    /// `fpguest beat`
    Beat {
        /// The time between two marks.
        interval: Duration,
    },
    /// `fpguest churn`
    Churn(Churn),
    /// `fpguest fill`
    Fill(Fill),
    /// `fpguest echo`
    Echo {
        /// The name of the virtio-serial port.
        port: String,
    },
    /// `fpguest hostile`
    Hostile {
        /// The kind of misbehaviour.
        kind: String,
    },
}

/// An invalid command line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsageError {
    #[error("there is no command {0}")]
    UnknownCommand(String),
    #[error("{0} has no option {1}")]
    UnknownOption(String, String),
    #[error("{0} needs {1}")]
    Missing(String, &'static str),
    #[error("{0} takes no arguments")]
    ExtraArguments(String),
    #[error("CODE must be a number, not {0:?}")]
    Code(String),
    #[error("{0} needs a number of at least 1, not {1:?}")]
    Number(String, String),
    #[error("{0} needs a multiple of {PAGE_SIZE}, not {1:?}")]
    PageOffset(String, String),
}

/// Returns the error for the command or option `name`, which lacks `argument`.
fn needs(name: &str, argument: &'static str) -> UsageError {
    UsageError::Missing(name.to_owned(), argument)
}

/// Parses the arguments of a command.
///
/// # Errors
/// The command is unknown, or its arguments are invalid.
pub fn parse(command: &str, words: &[String]) -> Result<Command, UsageError> {
    if let Some(asked) = parse_asked(command, words)? {
        return Ok(asked);
    }
    let (mut disk, mut interval, mut mib, mut rate) = (None, None, 64, 0);
    let (mut raw, mut raw_offset, mut port, mut kind) = (None, 0, None, None);
    let mut words = words.iter();
    while let Some(name) = words.next() {
        let value = words.next().ok_or_else(|| needs(name, "a value"))?;
        match (command, name.as_str()) {
            ("pulse" | "churn", "--disk") => disk = Some(PathBuf::from(value)),
            ("pulse" | "beat", "--interval-ms") => interval = Some(number(name, value)?),
            ("fill", "--rate") => rate = number(name, value)?,
            ("churn" | "fill", "--mib") => mib = number(name, value)?,
            ("pulse", "--raw") => raw = Some(PathBuf::from(value)),
            ("pulse", "--raw-offset") => raw_offset = page_offset(name, value)?,
            ("echo", "--port") => port = Some(value.clone()),
            ("hostile", "--kind") => kind = Some(value.clone()),
            _ => return Err(UsageError::UnknownOption(command.to_owned(), name.clone())),
        }
    }
    let interval = |default| Duration::from_millis(interval.map_or(default, u64::from));
    match command {
        "agent" => Ok(Command::Agent),
        "entrypoint" => Ok(Command::Entrypoint),
        "pulse" => Ok(Command::Pulse(Pulse {
            disk: disk.ok_or_else(|| needs(command, "--disk FILE"))?,
            raw: raw.map(|device| Raw {
                device,
                offset: raw_offset,
            }),
            interval: interval(100),
        })),
        "beat" => Ok(Command::Beat {
            interval: interval(50),
        }),
        "churn" => Ok(Command::Churn(Churn {
            mib: mib as usize,
            disk,
        })),
        "fill" => Ok(Command::Fill(Fill {
            mib: mib as usize,
            rate: rate as usize,
        })),
        "echo" => Ok(Command::Echo {
            port: port.ok_or_else(|| needs(command, "--port NAME"))?,
        }),
        "hostile" => Ok(Command::Hostile {
            kind: kind.ok_or_else(|| needs(command, "--kind KIND"))?,
        }),
        _ => Err(UsageError::UnknownCommand(command.to_owned())),
    }
}

/// Parses the commands that are requests to the agent. Returns `None` for all other commands.
fn parse_asked(command: &str, words: &[String]) -> Result<Option<Command>, UsageError> {
    let one = |what| match words {
        [word] => Ok(word.clone()),
        _ => Err(needs(command, what)),
    };
    let ask = match command {
        "fork" => parse_fork(words)?,
        "exit" => {
            let code = one("CODE")?;
            let parsed = code.parse();
            let code = parsed.map_err(|_| UsageError::Code(code))?;
            Ask::Exit { code }
        }
        "wait" => Ask::Wait {
            children: words.to_vec(),
        },
        "get" => Ask::Get { key: one("KEY")? },
        "identity" | "watch" | "up" if !words.is_empty() => {
            return Err(UsageError::ExtraArguments(command.to_owned()));
        }
        "identity" => Ask::Identity,
        "watch" => Ask::Watch,
        "up" => return Ok(Some(Command::Up)),
        _ => return Ok(None),
    };
    Ok(Some(Command::Ask(ask)))
}

fn parse_fork(words: &[String]) -> Result<Ask, UsageError> {
    let (mut count, mut fork_name) = (1, String::new());
    let mut words = words.iter();
    while let Some(name) = words.next() {
        let value = words.next().ok_or_else(|| needs(name, "a value"))?;
        match name.as_str() {
            "-n" | "--count" => count = number(name, value)?,
            "--name" => fork_name.clone_from(value),
            _ => return Err(UsageError::UnknownOption("fork".to_owned(), name.clone())),
        }
    }
    Ok(Ask::Fork {
        count,
        name: fork_name,
    })
}

fn number(name: &str, value: &str) -> Result<u32, UsageError> {
    match value.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(UsageError::Number(name.to_owned(), value.to_owned())),
    }
}

fn page_offset(name: &str, value: &str) -> Result<u64, UsageError> {
    match value.parse::<u64>() {
        Ok(offset) if offset.is_multiple_of(PAGE_SIZE as u64) => Ok(offset),
        _ => Err(UsageError::PageOffset(name.to_owned(), value.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_text(text: &str) -> Result<Command, UsageError> {
        let mut words = text.split(' ').map(String::from);
        let command = words.next().unwrap();
        parse(&command, &words.collect::<Vec<_>>())
    }

    #[test]
    fn options_have_defaults() {
        let pulse = |ms| {
            Command::Pulse(Pulse {
                disk: "/p".into(),
                raw: None,
                interval: Duration::from_millis(ms),
            })
        };
        assert_eq!(parse_text("pulse --disk /p"), Ok(pulse(100)));
        assert_eq!(parse_text("pulse --interval-ms 5 --disk /p"), Ok(pulse(5)));
        let Ok(Command::Pulse(raw)) =
            parse_text("pulse --disk /p --raw /dev/vda --raw-offset 8192")
        else {
            panic!("not parsed");
        };
        let expected = Raw {
            device: "/dev/vda".into(),
            offset: 8192,
        };
        assert_eq!(raw.raw, Some(expected));
        assert_eq!(
            parse_text("churn"),
            Ok(Command::Churn(Churn {
                mib: 64,
                disk: None
            }))
        );
        let beat = |ms| {
            Ok(Command::Beat {
                interval: Duration::from_millis(ms),
            })
        };
        assert_eq!(parse_text("beat"), beat(50));
        assert_eq!(parse_text("beat --interval-ms 20"), beat(20));
        let fill = Command::Fill(Fill { mib: 3, rate: 2 });
        assert_eq!(parse_text("fill --mib 3 --rate 2"), Ok(fill));
    }

    #[test]
    fn requests_to_the_agent_are_parsed() {
        let fork = |count, name: &str| {
            Ok(Command::Ask(Ask::Fork {
                count,
                name: name.into(),
            }))
        };
        assert_eq!(parse_text("fork"), fork(1, ""));
        assert_eq!(parse_text("fork -n 3 --name job"), fork(3, "job"));
        assert_eq!(
            parse_text("exit 3"),
            Ok(Command::Ask(Ask::Exit { code: 3 }))
        );
        let children = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(
            parse_text("wait a b"),
            Ok(Command::Ask(Ask::Wait { children }))
        );
        for text in [
            "fork -n 0",
            "fork -n",
            "exit",
            "exit x",
            "get",
            "get a b",
            "up x",
        ] {
            assert!(parse_text(text).is_err(), "{text}");
        }
    }

    #[test]
    fn errors_name_the_wrong_argument() {
        for (text, word) in [
            ("pulse", "--disk"),
            ("pulse --disk", "value"),
            ("pulse --disk /p --mib 3", "--mib"),
            ("pulse --disk /p --raw /d --raw-offset 100", "4096"),
            ("beat --interval-ms 0", "at least 1"),
            ("beat --mib 3", "--mib"),
            ("echo", "--port"),
            ("echo --disk /p", "--disk"),
            ("hostile", "--kind"),
            ("churn --mib 0", "at least 1"),
            ("churn --mib many", "many"),
            ("fill --disk /p", "--disk"),
            ("frob", "frob"),
        ] {
            assert!(
                parse_text(text).unwrap_err().to_string().contains(word),
                "{text}"
            );
        }
    }
}
