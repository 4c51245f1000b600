//! Parses the command line. Called by `main`.

use crate::agent::local::Ask;

/// A command with its options.
#[derive(Debug, PartialEq)]
pub enum Command {
    /// `fpguest agent`
    Agent,
    /// `fpguest entrypoint`
    Entrypoint,
    /// `fpguest fork`, `checkpoint`, `exit`, `wait`, `get`, `identity` or `watch`
    Ask(Ask),
    /// `fpguest up`
    Up,
    /// `fpguest record PROGRAM [ARGUMENT...]`
    Record { program: String },
    /// `fpguest sftp`
    Sftp,
    /// `fpguest tree`, which reads its own arguments
    Tree,
    /// `fpguest mirror`, likewise
    Mirror,
    /// `fpguest volumes`
    Volumes,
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
}

/// Returns the error for the command or option `name`, which lacks `argument`.
fn needs(name: &str, argument: &'static str) -> UsageError {
    UsageError::Missing(name.to_owned(), argument)
}

/// Parses the arguments of a command.
pub fn parse(command: &str, words: &[String]) -> Result<Command, UsageError> {
    let ask = match command {
        "record" => {
            let program = words
                .first()
                .ok_or_else(|| needs(command, "PROGRAM"))?
                .clone();
            return Ok(Command::Record { program });
        }
        "tree" => return Ok(Command::Tree),
        "mirror" => return Ok(Command::Mirror),
        "fork" => parse_fork(words)?,
        "checkpoint" => parse_checkpoint(words)?,
        "exit" => {
            let code = only_argument(command, words, "CODE")?;
            let parsed = code.parse();
            let code = parsed.map_err(|_| UsageError::Code(code))?;
            Ask::Exit { code }
        }
        "wait" => Ask::Wait {
            children: words.to_vec(),
        },
        "get" => Ask::Get {
            public_key: None,
            key: only_argument(command, words, "KEY")?,
        },
        "agent" | "entrypoint" | "identity" | "watch" | "up" | "volumes" | "sftp"
            if !words.is_empty() =>
        {
            return Err(UsageError::ExtraArguments(command.to_owned()));
        }
        "identity" => Ask::Identity,
        "watch" => Ask::Watch,
        "up" => return Ok(Command::Up),
        "volumes" => return Ok(Command::Volumes),
        "sftp" => return Ok(Command::Sftp),
        "agent" => return Ok(Command::Agent),
        "entrypoint" => return Ok(Command::Entrypoint),
        _ => return Err(UsageError::UnknownCommand(command.to_owned())),
    };
    Ok(Command::Ask(ask))
}

fn only_argument(
    command: &str,
    words: &[String],
    name: &'static str,
) -> Result<String, UsageError> {
    match words {
        [word] => Ok(word.clone()),
        _ => Err(needs(command, name)),
    }
}

fn parse_fork(words: &[String]) -> Result<Ask, UsageError> {
    let mut count = 1;
    let mut fork_name = String::new();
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

fn parse_checkpoint(words: &[String]) -> Result<Ask, UsageError> {
    let mut message = String::new();
    let mut code = None;

    let mut words = words.iter();
    while let Some(name) = words.next() {
        let value = words.next().ok_or_else(|| needs(name, "a value"))?;
        match name.as_str() {
            "-m" | "--message" => message.clone_from(value),
            "--code" => code = Some(value.parse().map_err(|_| UsageError::Code(value.clone()))?),
            _ => {
                return Err(UsageError::UnknownOption(
                    "checkpoint".to_owned(),
                    name.clone(),
                ));
            }
        }
    }
    Ok(Ask::Checkpoint { message, code })
}

fn number(name: &str, value: &str) -> Result<u32, UsageError> {
    match value.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(UsageError::Number(name.to_owned(), value.to_owned())),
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
            ("fork -n 0", "at least 1"),
            ("fork --name", "value"),
            ("fork --mib 3", "--mib"),
            ("frob", "frob"),
        ] {
            assert!(
                parse_text(text).unwrap_err().to_string().contains(word),
                "{text}"
            );
        }
    }
}
