//! The configuration file of `fpagent run --config`: one option a line, `NAME = VALUE`, with names and values as on the
//! command line. Options from the command line and the environment take precedence.
//!
//! The format is a common part of TOML, INI files and systemd's environment files. No parser of these is used: values
//! have never needed quotes here, which TOML requires, and an error must name the line of an option that clap refuses.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use clap::{ArgAction, FromArgMatches as _, parser::ValueSource};
use cli::text;
use common::options::RunOptions;

use crate::program::{RUN, program};

/// Maximum size of the file, in bytes.
const LONGEST: u64 = 64 << 10;
/// Options that are allowed on the command line only: they are needed before the file can be read, by the agent or by its unit.
const TYPED: [&str; 4] = ["data-dir", "config", "defaults", "join-token-file"];

/// Reasons why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the settings in {path} cannot be read")]
    File {
        /// The file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A line is invalid.
    #[error("line {line} of the settings: {problem}")]
    Line {
        /// Line number, from 1.
        line: usize,
        /// The problem, and how to correct it.
        problem: String,
    },
    /// The agent's own command line could not be parsed again to add the file's options.
    #[error("cannot parse the command line again")]
    CommandLine(#[from] clap::Error),
}

/// One option from the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// Line number, from 1.
    pub line: usize,
    /// Name of the option, without leading hyphens, in lower case.
    pub name: String,
    /// The value, as on the command line, without quotes.
    pub value: String,
}

/// Parses the text of a configuration file.
///
/// # Errors `Line` if a line is invalid.
pub fn parse(text: &str) -> Result<Vec<Setting>, ConfigError> {
    let mut settings = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let number = number + 1;
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }

        let setting = parse_line(number, line).map_err(|problem| at_line(number, problem))?;
        settings.push(setting);
    }
    Ok(settings)
}

fn at_line(line: usize, problem: &str) -> ConfigError {
    ConfigError::Line {
        line,
        problem: problem.to_owned(),
    }
}

/// Parses `NAME = VALUE`.
fn parse_line(number: usize, line: &str) -> Result<Setting, &'static str> {
    if line.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        return Err("its characters cannot be read: save the file as UTF-8");
    }

    let (name, value) = line.split_once('=').ok_or("it is not NAME = VALUE")?;
    let name = name.trim().to_ascii_lowercase();
    let value = plain(value.trim())?;

    if name.contains('_') {
        return Err("the words of an option are joined by hyphens, as in reserve-memory");
    }
    if !is_option_name(&name) {
        return Err(
            "what is before = is no option: write it without hyphens before it, as in qemu = \
             /usr/bin/qemu-system-x86_64",
        );
    }
    if value.is_empty() || value.chars().any(char::is_control) {
        return Err("the text after = is no value");
    }
    if TYPED.contains(&name.as_str()) {
        return Err("this option is allowed on the command line only");
    }

    Ok(Setting {
        line: number,
        name,
        value: value.to_owned(),
    })
}

fn is_option_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'-')
}

/// Finds an option of `run` by its name or an alias.
fn find_option<'a>(program: &'a clap::Command, name: &str) -> Option<&'a clap::Arg> {
    program
        .find_subcommand(RUN)?
        .get_arguments()
        .find(|option| {
            let aliases = option.get_all_aliases().unwrap_or_default();
            option.get_long() == Some(name) || aliases.contains(&name)
        })
}

/// Returns a value without its quotes and the comment behind it. A comment begins with `#` after a space.
fn plain(value: &str) -> Result<&str, &'static str> {
    for quote in ['"', '\''] {
        let Some(quoted) = value.strip_prefix(quote) else {
            continue;
        };
        let (value, rest) = quoted
            .split_once(quote)
            .ok_or("the value's closing quotation mark is missing")?;
        return match rest.trim_start() {
            "" => Ok(value),
            comment if comment.starts_with('#') => Ok(value),
            _ => Err("there is text after the quoted value"),
        };
    }

    let comment = value
        .match_indices('#')
        .map(|(at, _)| at)
        .find(|&at| at == 0 || value[..at].ends_with([' ', '\t']));
    Ok(value[..comment.unwrap_or(value.len())].trim_end())
}

/// Parses the command line `line`, and adds the options from files. Earlier files take precedence.
///
/// # Errors A file cannot be read, or one of its lines has an unknown option or an invalid value.
pub fn load(line: &[OsString], paths: &[&Path]) -> Result<RunOptions, ConfigError> {
    let mut line = line.to_vec();
    for path in paths {
        line = extend(&line, &read(path)?)?;
    }
    options_of(line)
}

fn read(path: &Path) -> Result<String, ConfigError> {
    let read = File::open(path).and_then(|open| {
        let mut bytes = Vec::new();
        let length = open.take(LONGEST + 1).read_to_end(&mut bytes)?;
        if length as u64 > LONGEST {
            Err(io::Error::other(format!(
                "the file has more than {LONGEST} bytes"
            )))
        } else {
            text::check_lines(text::decode_lossy(&bytes))
        }
    });
    read.map_err(|source| ConfigError::File {
        path: path.to_owned(),
        source,
    })
}

/// Parses the command line `line`, and adds the options from `text`, the content of a configuration file.
///
/// # Errors As [`load`].
pub fn complete(line: &[OsString], text: &str) -> Result<RunOptions, ConfigError> {
    options_of(extend(line, text)?)
}

/// Like [`load`], with the files that the command line names.
pub fn of_command_line(line: &[OsString]) -> Result<RunOptions, ConfigError> {
    let typed = options_of(line.to_vec())?;
    let files = [&typed.config, &typed.defaults]
        .into_iter()
        .filter_map(Option::as_deref);
    load(line, &Vec::from_iter(files))
}

/// Appends the options in `text` that `line` and the environment lack.
fn extend(line: &[OsString], text: &str) -> Result<Vec<OsString>, ConfigError> {
    let settings = parse(text)?;
    let command = program();
    let typed = command.clone().try_get_matches_from(line)?;
    let typed = typed.subcommand_matches(RUN);

    let mut line = line.to_vec();
    let mut seen = BTreeSet::new();
    for Setting {
        line: number,
        name,
        value,
    } in settings
    {
        let Some(option) = find_option(&command, &name) else {
            return Err(ConfigError::Line {
                line: number,
                problem: format!("there is no option --{name}; fpagent run --help lists them"),
            });
        };

        if !seen.insert(option.get_id()) && !matches!(option.get_action(), ArgAction::Append) {
            return Err(at_line(number, "this option is set in a line before"));
        }

        // The command line and the environment take precedence.
        let source = typed.and_then(|typed| typed.value_source(option.get_id().as_str()));
        if !matches!(source, None | Some(ValueSource::DefaultValue)) {
            continue;
        }

        let argument =
            argument(option, &name, &value).map_err(|problem| at_line(number, problem))?;
        line.extend(argument.map(OsString::from));

        // Parse after each added option, so that an error belongs to a known line.
        if let Err(error) = command.clone().try_get_matches_from(&line) {
            let message = error.to_string();
            let problem = message.lines().next().unwrap_or_default();
            return Err(at_line(number, problem.trim_start_matches("error: ")));
        }
    }
    Ok(line)
}

fn options_of(line: Vec<OsString>) -> Result<RunOptions, ConfigError> {
    let typed = program().try_get_matches_from(line)?;
    let run = typed.subcommand_matches(RUN).ok_or_else(|| {
        program().error(
            clap::error::ErrorKind::InvalidSubcommand,
            "only `run` takes a configuration file",
        )
    })?;
    Ok(RunOptions::from_arg_matches(run)?)
}

/// Writes a setting as on the command line. Returns `None` for a flag that is off.
fn argument(option: &clap::Arg, name: &str, value: &str) -> Result<Option<String>, &'static str> {
    if !option.get_action().takes_values() {
        return match value.to_ascii_lowercase().as_str() {
            "on" | "true" => Ok(Some(format!("--{name}"))),
            "off" | "false" => Ok(None),
            _ => Err("this option is either on or off"),
        };
    }

    // An option that is true or false looks like a flag to its user.
    let words = option.get_possible_values();
    let value = match value.to_ascii_lowercase().as_str() {
        "on" if words.iter().any(|word| word.matches("true", false)) => "true",
        "off" if words.iter().any(|word| word.matches("false", false)) => "false",
        _ => value,
    };

    // Words such as `json` may be written `JSON`.
    let word = words.iter().find(|word| word.matches(value, true));
    let value = word.map_or(value, clap::builder::PossibleValue::get_name);
    Ok(Some(format!("--{name}={value}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &str) -> Vec<OsString> {
        let words = format!("fpagent run --data-dir /d {words}");
        words.split_whitespace().map(OsString::from).collect()
    }

    #[test]
    fn what_is_typed_goes_before_what_is_set_and_that_before_what_is_usual() {
        let text = "# settings\n\n qemu = /q with a space \r\nready-forks=3\nreserve-memory = 1G\n";
        let options = complete(&line("--ready-forks 5"), text).unwrap();
        assert_eq!(options.qemu, Path::new("/q with a space"));
        assert_eq!((options.ready_forks, options.reserve_memory), (5, 1 << 30));
        assert_eq!(options.waiting_processes, 4);
    }

    #[test]
    fn defaults_fill_in_only_what_the_settings_lack() {
        let folder = tempfile::tempdir().unwrap();
        let [settings, defaults] = ["settings", "defaults"].map(|name| folder.path().join(name));
        std::fs::write(&settings, "\u{feff}ready-forks = 3\r\n").unwrap();
        std::fs::write(&defaults, "ready-forks = 5\nqemu = /q\n").unwrap();

        let options = load(&line(""), &[&settings, &defaults]).unwrap();
        assert_eq!((options.ready_forks, &*options.qemu), (3, Path::new("/q")));
    }

    #[test]
    fn a_file_means_the_same_however_it_is_written() {
        let plain = "qemu = /a b#c\nlog-format = json\nready-forks = 3\n";
        let quoted =
            "; settings\nQEMU = \"/a b#c\" # here\nLog-Format = 'JSON'\nready-forks = 3 # three\n";
        let umlaut = [plain.as_bytes(), b"# f\xfcnf\n"].concat();
        let utf16 = "\u{feff}".to_owned() + &quoted.replace('\n', "\r\n");
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("settings");
        for bytes in [plain.as_bytes(), quoted.as_bytes(), &umlaut, &utf16] {
            std::fs::write(&path, bytes).unwrap();
            let options = load(&line(""), &[&path]).unwrap();
            assert_eq!(options.qemu, Path::new("/a b#c"));
            assert_eq!(options.log_format, common::options::LogFormat::Json);
            assert_eq!(options.ready_forks, 3);
        }
    }

    #[test]
    fn each_option_can_be_set_in_the_file() {
        let samples = [
            "on",
            "7",
            "70000",
            "7G",
            "7s",
            "127.0.0.1:7",
            "n=h:7",
            "http://h:7",
        ];
        let parsed = |text: &str| {
            complete(&line(""), text)
                .ok()
                .map(|options| format!("{options:?}"))
        };
        let unset = parsed("").unwrap();

        let program = program();
        for option in program.find_subcommand(RUN).unwrap().get_arguments() {
            let name = option.get_long().unwrap();
            let has_variable = option.get_env().and_then(std::env::var_os).is_some();
            if TYPED.contains(&name) || has_variable {
                continue;
            }

            let words = option.get_possible_values();
            let mut values = words.iter().map(|word| word.get_name()).chain(samples);
            let has_effect = values
                .any(|value| parsed(&format!("{name} = {value}")).is_some_and(|set| set != unset));
            assert!(has_effect, "{name}");
        }
    }

    #[test]
    fn a_list_can_take_several_lines_and_a_flag_can_be_off() {
        let text = "peer = a=h:1\npeer = b=h:2\ntemplates-on-all-nodes = off\nhttp-insecure = on";
        let options = complete(&line(""), text).unwrap();
        assert_eq!(options.peer.len(), 2);
        assert!(!options.templates_on_all_nodes);
        assert!(options.gateway.http_insecure);
    }

    #[test]
    fn a_line_that_is_wrong_is_named() {
        for (text, words) in [
            ("qemu", "line 1 of the settings: it is not NAME = VALUE"),
            (
                "\n--qemu = x",
                "line 2 of the settings: what is before = is no option",
            ),
            ("qemu = ", "is no value"),
            ("qemu = a\u{7}", "is no value"),
            (
                "qemu = a\nqemu = b",
                "line 2 of the settings: this option is set in a line before",
            ),
            ("qemu = \"a", "closing quotation mark is missing"),
            ("qemu = 'a' b", "there is text after the quoted value"),
            ("qemu = # a", "is no value"),
            ("q\0e\0m\0u\0", "save the file as UTF-8"),
            ("qemu = f\u{fffd}nf", "save the file as UTF-8"),
            ("data-dir = /x", "on the command line only"),
            ("config = /x", "on the command line only"),
            ("reserve_memory = 1G", "joined by hyphens"),
            ("reserve-memory = 2048", "needs a unit"),
            ("lost-after = 0s", "longer than 0s"),
            ("templates-on-all-nodes = 2", "on or off"),
            ("colour = red", "there is no option --colour"),
            ("timeout = 5s", "there is no option --timeout"),
            (
                "ready-forks = many",
                "line 1 of the settings: invalid value 'many'",
            ),
            ("merge-memory = perhaps", "invalid value 'perhaps'"),
        ] {
            let error = complete(&line(""), text).unwrap_err().to_string();
            assert!(error.contains(words), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_file_of_settings_is_one_and_not_too_long() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("settings");
        let missing = load(&line(""), &[&path]).unwrap_err();
        assert!(missing.to_string().contains("cannot be read"), "{missing}");
        std::fs::write(&path, "#".repeat(LONGEST as usize + 1)).unwrap();
        assert!(matches!(
            load(&line(""), &[&path]),
            Err(ConfigError::File { .. })
        ));
        std::fs::write(&path, "log-format = json\n").unwrap();
        let options = load(&line(""), &[&path]).unwrap();
        assert_eq!(options.log_format, common::options::LogFormat::Json);
    }
}
