//! What the host and `fpguest` agree on for guests that were made from a container image.

use std::{collections::BTreeMap, fs, io};

use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use crate::channel::message::ContainerSettings;

/// The file with the [`Config`], on the guest's disk.
pub const CONFIG: &str = "/etc/forkypig/container.json";
/// `fpguest`. The initrd copies it to this path, which is in memory.
pub const PROGRAM: &str = "/dev/.forkypig/fpguest";
/// A static busybox, because an image may have no shell.
pub const BUSYBOX: &str = "/dev/.forkypig/busybox";
/// The search path of programs, unless the image sets one.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The word on the kernel's command line with which the initrd starts a container image.
pub const WORD: &str = "fp.container";
/// The same for an initrd whose agent applies [`ContainerSettings`].
pub const WORD_WITH_SETTINGS: &str = "fp.container=2";
/// The same for an initrd that can also run as a [starter](crate::starter). Older agents know only the first word.
pub const WORDS_WITH_STARTER: &str = "fp.container=2 fp.starter";

/// Returns whether a guest with this kernel command line applies [`ContainerSettings`].
pub fn takes_settings(cmdline: &str) -> bool {
    cmdline.split(' ').any(|word| word == WORD_WITH_SETTINGS)
}

/// How an image is run: the object `config` of its OCI configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    /// The program and its first arguments.
    #[serde(deserialize_with = "words")]
    pub entrypoint: Vec<String>,
    /// The remaining arguments.
    #[serde(deserialize_with = "words")]
    pub cmd: Vec<String>,
    /// `NAME=VALUE`
    #[serde(deserialize_with = "or_default")]
    pub env: Vec<String>,
    /// `USER[:GROUP]`; empty for root.
    #[serde(deserialize_with = "or_default")]
    pub user: String,
    /// See [`Config::folder`].
    #[serde(deserialize_with = "or_default")]
    pub working_dir: String,
    /// The keys are `PORT/PROTOCOL`.
    #[serde(deserialize_with = "or_default")]
    pub exposed_ports: BTreeMap<String, serde_json::Value>,
    /// The keys are the folders of `VOLUME`, which the layers need not have.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub volumes: BTreeMap<String, serde_json::Value>,
    /// The name or number of the signal that asks the program to end; empty for SIGTERM.
    #[serde(deserialize_with = "or_default")]
    pub stop_signal: String,
    /// The shell for commands in Dockerfiles; empty for `/bin/sh -c`.
    #[serde(deserialize_with = "or_default")]
    pub shell: Vec<String>,
    /// Instructions for Dockerfiles that start from the image.
    #[serde(deserialize_with = "or_default")]
    pub on_build: Vec<String>,
    /// Our own setting, for `fpagent dev`: the program is not process 1, and the VM outlives it. See [`EntryPoint`].
    #[serde(
        rename = "ForkyPigSupervised",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_supervised: bool,
}

/// The state of a supervised entry point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryPoint {
    /// With this process id.
    Running(u32),
    /// With this exit code.
    Ended(i32),
}

impl EntryPoint {
    /// Has the state as JSON, from the first start on.
    pub const FILE: &str = "/dev/.forkypig/entry-point";
    /// The signal that makes process 1 end the entry point, and start it again.
    pub const RESTART: i32 = libc::SIGHUP;
    /// The signal that tells process 1 that files have changed. If the entry point has ended, or ends later, it is started once more.
    pub const CHANGED: i32 = libc::SIGURG;

    /// `None` if this guest has no supervised entry point, or has not started it.
    pub fn load() -> Option<Self> {
        serde_json::from_slice(&fs::read(Self::FILE).ok()?).ok()
    }
}

/// Docker writes `null` for empty lists.
fn or_default<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Docker also takes one word instead of a list.
fn words<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<String>, D::Error> {
    match or_default(from)? {
        serde_json::Value::String(word) => Ok(vec![word]),
        list => or_default(list).map_err(D::Error::custom),
    }
}

impl Config {
    /// Reads the configuration of this guest. `None` if the guest was not made from a container image.
    pub fn load() -> io::Result<Option<Self>> {
        match fs::read(CONFIG) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }

    /// Applies settings as `docker run` does.
    pub fn change(&mut self, settings: &ContainerSettings) {
        for (name, value) in settings.env.iter().filter_map(|one| one.split_once('=')) {
            self.set_variable(name, value);
        }
        if let Some(entrypoint) = &settings.entrypoint {
            (self.entrypoint, self.cmd) = (vec![entrypoint.clone()], Vec::new());
        }
        if !settings.command.is_empty() {
            self.cmd.clone_from(&settings.command);
        }
    }

    /// The program and its arguments. Empty if the image has none.
    pub fn program(&self) -> Vec<&str> {
        let words = self.entrypoint.iter().chain(&self.cmd).map(String::as_str);
        // `ENTRYPOINT [""]` removes an inherited entry point.
        words.skip_while(|word| word.is_empty()).collect()
    }

    /// The number of the signal that asks the program to end. `None` if the image names an unknown one.
    pub fn stop_signal(&self) -> Option<i32> {
        const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT \
            STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
        let name = self.stop_signal.to_ascii_uppercase();
        let name = name.strip_prefix("SIG").unwrap_or(&name);
        // Docker counts the real-time signals as glibc does.
        let (first, offset) = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
            _ if name.is_empty() => (libc::SIGTERM, ""),
            (Some(offset), _) => (34, offset),
            (_, Some(offset)) => (64, offset),
            _ => match (1..).zip(NAMES.split(' ')).find(|known| known.1 == name) {
                Some((number, _)) => (number, ""),
                None => (0, name),
            },
        };
        let offset = if offset.is_empty() { "0" } else { offset };
        Some(first + i32::from(offset.parse::<i8>().ok()?))
            .filter(|number| (1..=64).contains(number))
    }

    /// The working directory.
    pub fn folder(&self) -> &str {
        match self.working_dir.as_str() {
            "" => "/",
            folder => folder,
        }
    }

    /// The names and values of the environment.
    pub fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.env.iter().filter_map(|one| one.split_once('='))
    }

    /// Adds or replaces a variable of the environment.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        let start = format!("{name}=");
        self.env.retain(|one| !one.starts_with(&start));
        self.env.push(start + value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_named_as_in_docker() {
        let number = |name: &str| {
            let stop_signal = name.to_owned();
            Config {
                stop_signal,
                ..Config::default()
            }
            .stop_signal()
        };
        let known = ["", "SIGQUIT", "winch", "9", "SIGRTMIN+3", "RTMAX-1", "SYS"];
        assert_eq!(known.map(number), [15, 3, 28, 9, 37, 63, 31].map(Some));
        assert_eq!(["SIGNONE", "0", "RTMAX+1"].map(number), [None; 3]);
    }

    #[test]
    fn a_command_is_a_list_a_word_or_null() {
        let program = |text: &str| {
            serde_json::from_str::<Config>(text)
                .unwrap()
                .program()
                .join("|")
        };
        assert_eq!(
            program(r#"{"Entrypoint": "a b", "Cmd": ["c", "d"]}"#),
            "a b|c|d"
        );
        assert_eq!(program(r#"{"Entrypoint": null, "Cmd": "c"}"#), "c");
    }

    #[test]
    fn a_new_entry_point_drops_the_images_command() {
        let program = |entrypoint: Option<&str>, command: &[&str]| {
            let mut config = Config {
                entrypoint: vec!["entry".into()],
                cmd: vec!["cmd".into()],
                ..Config::default()
            };
            config.change(&ContainerSettings {
                env: Vec::new(),
                entrypoint: entrypoint.map(Into::into),
                command: command.iter().map(ToString::to_string).collect(),
            });
            config.program().join(" ")
        };
        assert_eq!(program(None, &[]), "entry cmd");
        assert_eq!(program(None, &["a", "b"]), "entry a b");
        assert_eq!(program(Some("sh"), &[]), "sh");
        assert_eq!(program(Some(""), &["a"]), "a");
    }
}
