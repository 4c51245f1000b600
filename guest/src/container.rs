//! What the host and `fpguest` agree on for guests that were made from a container image.

use std::{collections::BTreeMap, fs, io};

use serde::{Deserialize, Deserializer, Serialize};

/// The file with the [`Config`], on the guest's disk.
pub const CONFIG: &str = "/etc/forkypig/container.json";
/// `fpguest`. The initrd copies it to this path, which is in memory.
pub const PROGRAM: &str = "/dev/.forkypig/fpguest";
/// A static busybox, because an image may have no shell.
pub const BUSYBOX: &str = "/dev/.forkypig/busybox";
/// The search path of programs, unless the image sets one.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How an image is run: the object `config` of its OCI configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    /// The program and its first arguments.
    #[serde(deserialize_with = "or_default")]
    pub entrypoint: Vec<String>,
    /// The remaining arguments.
    #[serde(deserialize_with = "or_default")]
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
    /// The name or number of the signal that asks the program to end; empty for SIGTERM.
    #[serde(deserialize_with = "or_default")]
    pub stop_signal: String,
    /// The shell for commands in Dockerfiles; empty for `/bin/sh -c`.
    #[serde(deserialize_with = "or_default")]
    pub shell: Vec<String>,
    /// Instructions for Dockerfiles that start from the image.
    #[serde(deserialize_with = "or_default")]
    pub on_build: Vec<String>,
}

/// Docker writes `null` for empty lists.
fn or_default<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

impl Config {
    /// Reads the configuration of this guest. `None` if the guest was not made from a container image.
    pub fn load() -> io::Result<Option<Self>> {
        match fs::read(CONFIG) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(serde_json::from_slice(&text?)?),
        }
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
