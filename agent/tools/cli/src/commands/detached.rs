//! `fpagent exec --detach`: starts a program in the background, with its output in a file of the
//! guest.
//!
//! A shell in the guest starts the program, so that this works with every version of the guest
//! agent, and with QEMU's.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, time::Duration};

use serde::Serialize;
use ulid::Ulid;

use crate::{args::work::ExecArgs, context::Context};
use client::{
    failure::{Failure, FailureKind},
    map::program::{Broken, Program, ProgramOutcome},
};

/// Shell script that starts the program and prints its process id. Its arguments are the log file,
/// the working directory (may be empty), and the program with its arguments.
const START: &str = r#"
log=$1 dir=$2
shift 2
unset FORKYPIG_STEP
[ -z "$dir" ] || cd "$dir" || exit 126
command -v "$1" >/dev/null || { echo "$1: there is no such program" >&2; exit 127; }
: >"$log" || exit 126
setsid=$(command -v setsid)
# A program that opens /dev/stderr would truncate a file, so it gets a pipe. In a shutdown, its reader must outlast the program.
if mkfifo "$log.pipe" 2>/dev/null; then
    (trap '' TERM; exec $setsid cat) >>"$log" 2>&1 <"$log.pipe" &
    exec 3>"$log.pipe"
    rm "$log.pipe"
else
    exec 3>>"$log"
fi
$setsid "$@" </dev/null >&3 2>&3 3>&- &
echo $!
"#;

/// Limit for the script's output, bytes: much more than it prints.
const MAX_OUTPUT: usize = 64 << 10;

/// The started program, for JSON and YAML.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Detached {
    vm: String,
    /// Process id in the guest.
    pid: u32,
    /// Path of the output file in the guest.
    log: String,
}

pub(super) async fn start(context: &Context, args: ExecArgs) -> Result<(), Failure> {
    let log = format!(
        "/tmp/exec-{}.log",
        Ulid::generate().to_string().to_lowercase()
    );
    let vm = args.vm.clone();
    let script = start_script(args, &log, context.global.timeout);

    let outcome = script
        .run(&context.reach()?, &vm)
        .await
        .map_err(|broken| match broken {
            Broken::Again(why) => Failure::refused(why, ""),
            Broken::Final(failure) => failure,
        })?;
    let pid = started_pid(&outcome)?;

    if !context.for_people() {
        return context.data(&Detached { vm, pid, log });
    }
    context.say(format_args!(
        "process {pid} runs in {vm}; `fpagent exec {vm} -- tail -f {log}` shows its output"
    ))
}

/// Wraps the user's program in [`START`].
fn start_script(args: ExecArgs, log: &str, limit: Option<Duration>) -> Program {
    let folder = args
        .cwd
        .map_or_else(Vec::new, |folder| folder.into_os_string().into_vec());
    let shell = [
        b"sh",
        b"-c",
        START.as_bytes(),
        b"sh",
        log.as_bytes(),
        &folder,
    ];
    let program = args.command.into_iter().map(OsString::into_vec);

    Program {
        argv: shell
            .map(<[u8]>::to_vec)
            .into_iter()
            .chain(program)
            .collect(),
        env: args
            .env
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        user: args.user.unwrap_or_default(),
        limit,
        input: None,
        most_output: MAX_OUTPUT,
    }
}

/// Returns the process id that [`START`] has printed. Otherwise prints why the script failed, and keeps its exit code.
fn started_pid(outcome: &ProgramOutcome) -> Result<u32, Failure> {
    if let Ok(pid) = String::from_utf8_lossy(&outcome.output).trim().parse() {
        return Ok(pid);
    }

    let stderr = String::from_utf8_lossy(&outcome.errors);
    let why = match (stderr.trim(), outcome.error.as_str()) {
        ("", "") => "the guest's shell did not print the process id",
        ("", why) | (why, _) => why,
    };
    let refusal = Failure::refused(format!("the program was not started: {why}"), "");
    eprintln!("{}", refusal.line());
    Err(Failure::new(
        FailureKind::Guest(outcome.code.max(1)),
        "",
        "",
    ))
}
