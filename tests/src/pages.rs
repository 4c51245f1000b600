//! Types the commands in the code blocks of a documentation page into one shell, in order, as a reader would.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, ensure};

use crate::{cluster::Cluster, fpagent, image::Image, repository, timeouts};

/// Shell functions for the tests' own commands.
const PRELUDE: &str = r#"
set -euxo pipefail
# on_terminal KEYS COMMAND...: runs a command on a terminal, and presses KEYS until it ends.
on_terminal() { { (for _ in {1..300}; do sleep 0.5; printf "$1"; done) || true; } | script -qec "${*:2}" /dev/null; }
# endless COMMAND...: succeeds if the command still runs after a second.
endless() { timeout 1 "$@" && return 1 || [ $? = 124 ]; }
# program VM PATH TEXT: creates a shell script in a guest.
program() { printf '#!/bin/sh\n%s\n' "$3" | fpagent exec "$1" -i -- sh -c "cat >$2 && chmod +x $2"; }
# clear_vms [KEPT]: deletes all VMs but one.
clear_vms() { fpagent vm ls -o json | jq -r ".items[].name | select(. != \"${1:-}\")" | xargs -r fpagent vm rm --force; }
"#;

/// The commands of a page. Each change fails if the page no longer has the text that it refers to.
#[derive(Debug)]
pub struct Page {
    script: String,
}

impl Page {
    /// Reads a page below `docs/`. In a `console` block, commands follow a `$`. Blocks that name another language show
    /// files, and are left out.
    pub fn read(name: &str) -> anyhow::Result<Self> {
        let text = fs::read_to_string(repository().join("docs").join(name))?;
        // The parts between the marks of code blocks are text and code by turns.
        let blocks = text.split("```").skip(1).step_by(2);
        let mut script = String::new();
        for block in blocks {
            if block.starts_with('\n') {
                script.push_str(block);
            } else if block.starts_with("console\n") {
                for command in block.lines().filter_map(|line| line.strip_prefix("$ ")) {
                    script.extend(["\n", command]);
                }
            }
        }
        ensure!(!script.trim().is_empty(), "{name} has no commands");
        Ok(Self { script })
    }

    /// Takes commands that are on no page.
    pub fn of(script: &str) -> Self {
        let script = script.to_owned();
        Self { script }
    }

    /// Position of the first line that begins with `start`.
    fn find(&self, start: &str) -> anyhow::Result<usize> {
        let found = self.script.find(&format!("\n{start}"));
        found.with_context(|| format!("no command begins with {start:?}"))
    }

    /// Divides the page before the first command that begins with `start`.
    pub fn split(mut self, start: &str) -> anyhow::Result<(Self, Self)> {
        let script = self.script.split_off(self.find(start)?);
        Ok((self, Self { script }))
    }

    /// Replaces examples, such as addresses and large numbers, everywhere.
    pub fn replace(mut self, pairs: &[(&str, &str)]) -> anyhow::Result<Self> {
        for (example, real) in pairs {
            ensure!(self.script.contains(example), "no command has {example:?}");
            self.script = self.script.replace(example, real);
        }
        Ok(self)
    }

    /// Adds commands before the first one that begins with `start`, for what the page assumes or claims.
    pub fn before(mut self, start: &str, commands: &str) -> anyhow::Result<Self> {
        let at = self.find(start)?;
        self.script.insert_str(at, &format!("\n{commands}"));
        Ok(self)
    }

    /// Runs the commands through the first node, in the cluster's folder, which is also the home folder. Returns their
    /// output, or fails at the first command that fails.
    pub fn run(self, cluster: &Cluster) -> anyhow::Result<String> {
        let tools = tempfile::tempdir_in(cluster.folder())?;
        install_patient_program(&tools.path().join("fpagent"))?;
        let path = format!("{}:{}", tools.path().display(), env::var("PATH")?);
        let output = Command::new("bash")
            .args(["-c", &format!("{PRELUDE}{}", self.script)])
            .current_dir(cluster.folder())
            .env("PATH", path)
            .env("HOME", cluster.folder())
            .env("FPAGENT_ADDR", cluster.node(1).address())
            .env("FPAGENT_GUEST", Image::Tiny.folder())
            .env_remove("FPAGENT_CERTS")
            .env_remove("XDG_STATE_HOME")
            .stdin(Stdio::null())
            .output()?;
        let answer = fpagent::Answer::from(output);
        answer.success()?;
        Ok(answer.out)
    }
}

/// Writes a script that runs `fpagent` with the time limits of [`fpagent::command`].
fn install_patient_program(path: &Path) -> anyhow::Result<()> {
    let commands = fpagent::PATIENT.join("|");
    let timeout = timeouts::COMMAND;
    let program = fpagent::binary().display().to_string();

    let script = format!(
        r#"#!/bin/bash
case $1 in {commands}) [[ $* == *--timeout* ]] || set -- --timeout {timeout} "$@" ;; esac
exec '{program}' "$@"
"#
    );

    fs::write(path, script)?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o755),
    )?)
}
