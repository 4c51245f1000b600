//! `fpagent exec`: runs a program in a VM.

mod standard;

use std::{
    io::{self, IsTerminal as _},
    os::unix::ffi::OsStringExt as _,
};

use client::{ask, map::CALL_TIMEOUT, reach::Reach, throwaway};
use client::{
    exec::{BY_SIGNAL, NOT_STARTED},
    failure::{Failure, FailureKind},
};
use guest::steps::{LABEL, of_program};
use proto::v1::{DiffRequest, ExecEnd, ExecStart, GetVmRequest, exec_end};

use self::standard::{Standard, size};
use super::history::print_diff;
use super::{detached, service::Service};
use crate::{args::history::InForkArgs, signals::interruptible};
use crate::{args::work::ExecArgs, context::Context, output::printable, talk::Talk, terminal::Raw};

pub(crate) async fn run(context: &Context, args: ExecArgs) -> Result<(), Failure> {
    if !args.fork.in_fork {
        return run_in_vm(context, &context.reach()?, args).await;
    }

    let reach = context.reach_for(CALL_TIMEOUT)?;
    if args.fork.effects.network {
        warn_if_member(&reach, &args.vm).await;
    }
    throwaway::with_lease(&reach, async |lease| {
        let request = throwaway::request(
            "fpexec",
            throwaway::Purpose::Test,
            &args.vm,
            args.fork.effects.into(),
            lease,
        );
        let vm = interruptible(throwaway::fork(&reach, request)).await?;
        run_and_compare(context, ExecArgs { vm, ..args }).await
    })
    .await
}

/// Runs the program in a new fork. Its changes are printed also if it fails.
async fn run_and_compare(context: &Context, args: ExecArgs) -> Result<(), Failure> {
    let InForkArgs { diff, patch, .. } = args.fork;
    let after = args.vm.clone();
    let outcome = run_in_vm(context, &context.reach()?, args).await;

    if diff || patch {
        let request = DiffRequest {
            after,
            patch,
            ..Default::default()
        };
        interruptible(print_diff(context, request)).await?;
    }
    outcome
}

/// A command that needs the rest of a group fails in a fork, although it would work in the member.
async fn warn_if_member(reach: &Reach, source: &str) {
    let request = GetVmRequest {
        vm: source.to_owned(),
    };
    // The source may be a snapshot. The command itself reports other errors.
    if let Ok(vm) = ask!(reach, vms.get_vm, request.clone())
        && !vm.group.is_empty()
    {
        eprintln!(
            "fpagent: warning: temporary forks cannot reach the other members of group {}",
            vm.group
        );
    }
}

async fn run_in_vm(context: &Context, reach: &Reach, args: ExecArgs) -> Result<(), Failure> {
    if args.detach {
        return detached::start(context, wrap(reach, args).await?).await;
    }
    attend(reach, start_of(context, reach, args).await?).await
}

/// Makes a command for a service into one for its VM.
async fn wrap(reach: &Reach, mut args: ExecArgs) -> Result<ExecArgs, Failure> {
    // The VM's log must show the user's command, and not the scripts that wrap it.
    let label = (args.service.is_some() || args.detach).then(|| step_label(&args));
    if let Some(name) = args.service.take() {
        let service = Service::find(reach, &args.vm, name).await?;
        args = service.exec(args);
    }
    args.env.extend(label);
    Ok(args)
}

pub(super) async fn start_of(
    context: &Context,
    reach: &Reach,
    args: ExecArgs,
) -> Result<ExecStart, Failure> {
    let args = wrap(reach, args).await?;
    let wants_terminal = args.terminal;
    if wants_terminal && !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "-t needs a terminal, but standard input is not one",
            "leave out -t",
        ));
    }

    // The guest enforces the limit. The call itself has none.
    let limit = context.global.timeout;
    Ok(ExecStart {
        vm: args.vm,
        argv: args
            .command
            .into_iter()
            .map(|word| word.into_vec().into())
            .collect(),
        env: args
            .env
            .into_iter()
            .map(|(name, value)| format!("{name}={value}").into_bytes().into())
            .collect(),
        cwd: args
            .cwd
            .map(|folder| folder.into_os_string().into_vec().into())
            .unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        terminal: wants_terminal.then(size),
        timeout_ms: limit.map_or(0, |limit| limit.as_millis() as u64),
        input: args.interactive,
        ..ExecStart::default()
    })
}

fn step_label(args: &ExecArgs) -> (String, String) {
    let argv = Vec::from_iter(args.command.iter().map(|word| word.as_encoded_bytes()));
    let env = Vec::from_iter(
        args.env
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    (
        LABEL.to_owned(),
        format!("{:.1000}", of_program(&argv, &env)),
    )
}

/// Runs a program with this command's standard streams, and ends as it does.
pub(super) async fn attend(reach: &Reach, start: ExecStart) -> Result<(), Failure> {
    let has_terminal = start.terminal.is_some();
    let mut streams = Standard::new(start.input, has_terminal)?;

    let (talk, opened) = Talk::start(reach, &mut streams, start).await?;
    let raw = has_terminal.then(Raw::enter).transpose()?;
    let end = talk.until_end(opened).await;
    drop(raw);
    outcome(end?)
}

/// Ends this command with the program's exit code, and without a message.
fn exit_with(code: i32) -> Result<(), Failure> {
    match u8::try_from(code).unwrap_or(u8::MAX) {
        0 => Ok(()),
        code => Err(Failure::new(FailureKind::Guest(code), "", "")),
    }
}

/// Converts the end of the program to the exit code of this command.
fn outcome(end: ExecEnd) -> Result<(), Failure> {
    for refusal in &end.refused {
        eprintln!("fpagent: {}", printable(refusal));
    }
    match end.how {
        Some(exec_end::How::Code(code)) => exit_with(code),
        Some(exec_end::How::Signal(signal)) => exit_with(BY_SIGNAL + signal),
        Some(exec_end::How::TimedOut(_)) => Err(Failure::new(
            FailureKind::TimedOut,
            "the program took longer than --timeout and was ended",
            "",
        )),
        Some(exec_end::How::NotStarted(why)) => {
            let message = format!("the program was not started: {why}");
            eprintln!("{}", Failure::refused(message, "").line());
            Err(Failure::new(FailureKind::Guest(NOT_STARTED), "", ""))
        }
        None => Err(Failure::refused(
            "the agent did not say how the program ended",
            "",
        )),
    }
}
