//! Finds out what a QEMU binary supports: runs it, and asks it over QMP.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::json;

use super::{OLDEST_QEMU, Program, QemuProblem, features::Supports};
use crate::{
    cpu_features,
    hardware::{Accelerator, MachineType},
    qmp::{QmpCapabilities, QmpCommand as _, QueryCpuModelExpansion},
};

/// Time limit for the binary to answer. It needs 0.2 s on an idle host.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The newest QEMU with which `initialize_types` in `preload/zygote.c` was tested. That calls internal functions, about
/// which QEMU cannot be asked.
const NEWEST_WITH_EARLY_TYPES: (u32, u32) = (10, 0);

/// QMP commands that are sent together. QEMU answers them in this order.
const COMMANDS: &str = r#"{"execute":"qmp_capabilities"}
{"execute":"query-qmp-schema"}
{"execute":"query-machines"}
{"execute":"qom-list-types","arguments":{"implements":"device"}}
"#;

/// Number of lines that QEMU prints: a greeting and one answer for each command. After these lines QEMU is killed. A
/// `quit` command would not work: QEMU could exit before it has written the long answers.
const OUTPUT_LINES: usize = 5;

/// Returns the version of a QEMU binary and the features it supports. Runs the binary three times.
pub(super) fn examine(path: &Path) -> Result<Program, QemuProblem> {
    let version = ask_version(path)?;
    if major_minor(&version) < Some(OLDEST_QEMU) {
        return Err(QemuProblem::TooOld(version));
    }

    let (answers, mappings) = ask_qmp(path)?;
    for command in ["xen-save-devices-state", "x-query-ramblock"] {
        if !answers.has_command(command) {
            return Err(lacking(path, version, command));
        }
    }
    let Some(q35) = newest_q35(&answers.machines) else {
        return Err(lacking(path, version, "q35 machine type"));
    };

    let program = Program {
        path: path.to_owned(),
        q35,
        firmware_folders: ask_firmware_folders(path)?,
        emulation_module: emulation_module(&mappings),
        supports: Supports {
            exit_on_error: answers.has_argument("migrate-incoming", "exit-on-error"),
            set_active: answers.has_command("blockdev-set-active"),
            early_types: major_minor(&version) <= Some(NEWEST_WITH_EARLY_TYPES),
        },
        machines: answers
            .machines
            .into_iter()
            .map(|machine| machine.name)
            .collect(),
        devices: answers
            .devices
            .into_iter()
            .map(|device| device.name)
            .collect(),
        version,
    };
    match program.missing_essential() {
        Some(driver) => Err(lacking(path, program.version, &format!("device {driver}"))),
        None => Ok(program),
    }
}

fn ask_version(path: &Path) -> Result<String, QemuProblem> {
    let Run { output, .. } = run(path, &["--version"], "", usize::MAX)
        .map_err(|error| strange(path, &error.to_string()))?;
    parse_version(&output).ok_or_else(|| strange(path, &output))
}

fn ask_firmware_folders(path: &Path) -> Result<Vec<PathBuf>, QemuProblem> {
    let Run { output, .. } = run(path, &["-L", "help"], "", usize::MAX)
        .map_err(|error| strange(path, &error.to_string()))?;
    Ok(output.lines().map(PathBuf::from).collect())
}

/// Finds the module for emulation among the mappings of a process that has loaded it.
fn emulation_module(mappings: &str) -> Option<PathBuf> {
    let mut lines = mappings.lines();
    let line = lines.find(|line| line.ends_with("/accel-tcg-x86_64.so"))?;
    Some(PathBuf::from(&line[line.find('/')?..]))
}

/// Returns the options of a process without a guest, whose monitor is on its standard input and output.
fn monitor_only(machine: &str, accelerator: Accelerator) -> Vec<&str> {
    let options = "-nodefaults -no-user-config -display none -S -qmp stdio".split(' ');
    options
        .chain(["-machine", machine, "-accel", accelerator.name()])
        .collect()
}

impl Program {
    /// Returns all features that KVM and this binary offer to guests of a machine type, or else to new guests. An older type
    /// keeps features that QEMU has hidden since, such as `arch-capabilities` on AMD. Blocks for 0.1 s.
    pub fn offered_cpu_features(&self, machine: Option<&MachineType>) -> io::Result<Vec<String>> {
        let model = Accelerator::Kvm.best_cpu();
        let query = json!({"execute": QueryCpuModelExpansion::NAME, "arguments": QueryCpuModelExpansion::of(model)});
        let input = format!("{}\n{query}\n", json!({"execute": QmpCapabilities::NAME}));
        let options = monitor_only(machine.map_or("none", MachineType::name), Accelerator::Kvm);

        // The greeting and two answers.
        let Run { output, .. } = run(&self.path, &options, &input, 3)?;
        let answer: Answer<_> = serde_json::from_str(output.lines().last().unwrap_or_default())?;
        Ok(cpu_features::names(model, answer.value))
    }

    /// The oldest machine type that a snapshot can have, and that this binary still knows.
    pub fn oldest_q35(&self) -> Option<MachineType> {
        let oldest = [OLDEST_QEMU.0, OLDEST_QEMU.1];
        let versions = self
            .machines
            .iter()
            .filter_map(|name| Some((q35_version(name)?, name)));
        let (_, name) = versions
            .filter(|(version, _)| version[..] >= oldest[..])
            .min()?;
        MachineType::named(name)
    }
}

/// Also returns the mappings of the process.
fn ask_qmp(path: &Path) -> Result<(Answers, String), QemuProblem> {
    let Run { output, mappings } = run(
        path,
        &monitor_only("none", Accelerator::Tcg),
        COMMANDS,
        OUTPUT_LINES,
    )
    .map_err(|error| strange(path, &error.to_string()))?;
    let answers = Answers::parse(&output).ok_or_else(|| strange(path, &output))?;
    Ok((answers, mappings))
}

fn strange(path: &Path, output: &str) -> QemuProblem {
    let first = output.lines().next().unwrap_or_default();
    QemuProblem::Strange(path.to_owned(), first.to_owned())
}

fn lacking(path: &Path, version: String, lacks: &str) -> QemuProblem {
    QemuProblem::Lacks {
        path: path.to_owned(),
        version,
        lacks: lacks.to_owned(),
    }
}

/// What a process has shown before it was killed.
struct Run {
    output: String,
    /// The content of `/proc/PID/maps`. Empty if the process had exited.
    mappings: String,
}

/// Runs the binary with `input` on its standard input. Returns up to `lines` lines of its output, then kills the
/// process. Fails after [`TIMEOUT`].
fn run(path: &Path, options: &[&str], input: &str, lines: usize) -> io::Result<Run> {
    let mut child = os::environment::hide_credentials(&mut Command::new(path))
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut stdin = child.stdin.take();
    let stdout = child.stdout.take();

    let (done, printed) = mpsc::channel();
    thread::spawn(move || {
        let printed = stdout
            .into_iter()
            .flat_map(|stdout| BufReader::new(stdout).lines());
        let text: io::Result<Vec<String>> = printed.take(lines).collect();
        // The send fails after the timeout.
        let _late = done.send(text.map(|lines| lines.join("\n")));
    });

    if let Some(stdin) = &mut stdin {
        match stdin.write_all(input.as_bytes()) {
            // A program that is not QEMU may have exited already. Its output is the better error message.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
            _ => {}
        }
    }

    let printed = printed.recv_timeout(TIMEOUT);
    let mappings = fs::read_to_string(format!("/proc/{}/maps", child.id())).unwrap_or_default();
    // Has no effect if the process has exited.
    child.kill()?;
    child.wait()?;

    let output = printed
        .map_err(|_| io::Error::other(format!("no answer within {} s", TIMEOUT.as_secs())))??;
    Ok(Run { output, mappings })
}

/// Parses the version from the output of `--version`.
fn parse_version(output: &str) -> Option<String> {
    let (_, rest) = output.split_once("emulator version ")?;
    let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.');
    let version = &rest[..end.unwrap_or(rest.len())];
    major_minor(version).map(|_| version.to_owned())
}

/// Parses the major and minor number of a version.
fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// A machine type in the answer to `query-machines`.
#[derive(Debug, Deserialize)]
struct MachineInfo {
    name: String,
    alias: Option<String>,
}

/// A device in the answer to `qom-list-types`.
#[derive(Debug, Deserialize)]
struct TypeInfo {
    name: String,
}

/// The used fields of `query-qmp-schema` (qapi/introspect.json).
#[derive(Debug, Deserialize)]
struct Entity {
    name: String,
    #[serde(rename = "arg-type")]
    arg_type: Option<String>,
    #[serde(default)]
    members: Vec<Member>,
}

/// A member of an object, an enum or an alternate. Members of an alternate have no name.
#[derive(Debug, Deserialize)]
struct Member {
    name: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Answer<T> {
    #[serde(rename = "return")]
    value: T,
}

/// The answers to [`COMMANDS`].
struct Answers {
    schema: Vec<Entity>,
    machines: Vec<MachineInfo>,
    devices: Vec<TypeInfo>,
}

impl Answers {
    /// Parses the greeting and the answers. Returns `None` if the output has another form.
    fn parse(output: &str) -> Option<Self> {
        let mut lines = output.lines().skip(2);
        let schema: Answer<_> = serde_json::from_str(lines.next()?).ok()?;
        let machines: Answer<_> = serde_json::from_str(lines.next()?).ok()?;
        let devices: Answer<_> = serde_json::from_str(lines.next()?).ok()?;
        Some(Self {
            schema: schema.value,
            machines: machines.value,
            devices: devices.value,
        })
    }

    fn entity(&self, name: &str) -> Option<&Entity> {
        self.schema.iter().find(|entity| entity.name == name)
    }

    fn has_command(&self, command: &str) -> bool {
        self.entity(command).is_some()
    }

    fn has_argument(&self, command: &str, argument: &str) -> bool {
        let arguments = self
            .entity(command)
            .and_then(|command| self.entity(command.arg_type.as_deref()?));
        arguments.is_some_and(|arguments| {
            let mut names = arguments
                .members
                .iter()
                .filter_map(|member| member.name.as_deref());
            names.any(|name| name == argument)
        })
    }
}

/// Returns the newest `pc-q35-MAJOR.MINOR`, since other distributions' QEMU has the same types. If the binary has only
/// its distributor's types (RHEL: `pc-q35-rhel9.6.0`), returns the one with the alias `q35`.
fn newest_q35(machines: &[MachineInfo]) -> Option<MachineType> {
    let newest = machines
        .iter()
        .filter_map(|machine| Some((q35_version(&machine.name)?, machine)))
        .max_by(|(one, _), (other, _)| one.cmp(other))
        .map(|(_, machine)| machine)
        .or_else(|| {
            machines
                .iter()
                .find(|machine| machine.alias.as_deref() == Some("q35"))
        })?;
    MachineType::named(&newest.name)
}

fn q35_version(name: &str) -> Option<Vec<u32>> {
    let numbers = name.strip_prefix("pc-q35-")?.split('.');
    numbers.map(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(names: &[(&str, Option<&str>)]) -> Vec<MachineInfo> {
        let machine = |(name, alias): &(&str, Option<&str>)| MachineInfo {
            name: (*name).to_owned(),
            alias: alias.map(str::to_owned),
        };
        names.iter().map(machine).collect()
    }

    #[test]
    fn the_version_is_parsed_from_the_output_of_qemu() {
        let debian = "QEMU emulator version 10.0.2 (Debian 1:10.0.2)\nCopyright";
        assert_eq!(parse_version(debian).as_deref(), Some("10.0.2"));
        assert_eq!(
            parse_version("QEMU emulator version 8.2.0").as_deref(),
            Some("8.2.0")
        );
        for strange in [
            "hello",
            "QEMU emulator version x",
            "QEMU emulator version 8",
            "",
        ] {
            assert_eq!(parse_version(strange), None, "{strange}");
        }
    }

    #[test]
    fn the_q35_types_of_upstream_are_preferred() {
        let newest = |names: &[(&str, Option<&str>)]| {
            newest_q35(&machines(names)).map(|machine| machine.name().to_owned())
        };
        // Ubuntu 24.04 gives two types the alias `q35`.
        let ubuntu = [
            ("pc-q35-8.2", Some("q35")),
            ("pc-q35-noble", Some("q35")),
            ("pc-q35-noble-v2", Some("ubuntu-q35")),
            ("pc-q35-2.12", None),
            ("microvm", None),
        ];
        assert_eq!(newest(&ubuntu).as_deref(), Some("pc-q35-8.2"));
        let debian = [
            ("pc-q35-9.2", None),
            ("pc-q35-10.0", Some("q35")),
            ("pc-q35-4.0.1", None),
        ];
        assert_eq!(newest(&debian).as_deref(), Some("pc-q35-10.0"));
        let rhel = [
            ("pc-q35-rhel9.4.0", None),
            ("pc-q35-rhel9.6.0", Some("q35")),
        ];
        assert_eq!(newest(&rhel).as_deref(), Some("pc-q35-rhel9.6.0"));
        assert_eq!(newest(&[("microvm", None)]), None);
    }
}
