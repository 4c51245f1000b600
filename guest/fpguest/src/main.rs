//! `fpguest`, the program inside a guest. The guest's init starts it, see `deploy/build-image.sh`.
//!
//! The program is part of every initrd. To keep it small, it is linked statically and uses no
//! library for its command line.

mod agent;
mod ask;
mod init;
mod mirror_server;
mod options;
mod record;
mod sftp;
mod state_directory;
mod survey;
mod tree_server;
mod volumes;

use std::{
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

/// Commands that `fptest` carries out.
const TEST_COMMANDS: [&str; 6] = ["beat", "churn", "echo", "fill", "hostile", "pulse"];

const USAGE: &str = "\
usage: fpguest agent
       fpguest fork [-n 1] [--name NAME]
       fpguest checkpoint [-m MESSAGE] [--code CODE]
       fpguest exit CODE
       fpguest wait [CHILD...]
       fpguest get KEY
       fpguest identity | watch | up
       fpguest init | entrypoint | volumes | sftp

agent  serves the host through the virtio-serial port org.forkypig.agent, and programs in this VM
       through the socket /run/forkypig/agent.sock
fork   forks this VM if the VM may do so; prints the names of the children in the parent, and 0 and
       the child's index in each child
checkpoint
       marks a step in the history of a VM with checkpoints, and waits for its checkpoint
exit   shuts this VM down, with the exit code CODE
wait   prints the name and exit code of each child of this VM when the child ends; fails if a child
       does not end with exit code 0
get    prints the setting or secret KEY of this fork (fpagent fork --set, --secret)
identity
       prints the identity of this VM
watch  prints the identity of this VM now and whenever it changes
up     waits until the host has sent the identity of this VM; returns immediately if there is no
       host or the agent is turned off
init   runs as the first process of a guest; the kernel starts it as /sbin/init
entrypoint
       is process 1 of a container image until it becomes the image's program; init starts it
volumes
       mounts the volumes of this VM; the agent starts it
sftp   serves files to scp and sftp on standard input and output; fpagent ssh starts it
";

fn main() -> ExitCode {
    if init::is_asked_for(std::env::args_os()) {
        return init::run();
    }
    if agent::reseed::runc::is_asked_for() {
        let Err(error) = agent::reseed::runc::run();
        eprintln!("fpguest as runc: {error}");
        return ExitCode::FAILURE;
    }
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = words.split_first() else {
        eprint!("{USAGE}");
        return ExitCode::from(2);
    };
    if TEST_COMMANDS.contains(&command.as_str()) {
        let error = Command::new("fptest").args(&words).exec();
        eprintln!("fpguest {command}: cannot start fptest, which only the tiny image has: {error}");
        return ExitCode::FAILURE;
    }
    if words.iter().any(|word| word == "--help" || word == "-h") {
        print!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let outcome = options::parse(command, rest).map(|command| match command {
        options::Command::Agent => agent::run(),
        options::Command::Entrypoint => init::entrypoint::run(),
        options::Command::Ask(ask) => ask::run(&ask),
        options::Command::Record { program } => record::run(&program, &rest[1..]),
        options::Command::Sftp => sftp::run(),
        options::Command::Tree => tree_server::serve(rest),
        options::Command::Mirror => mirror_server::run(rest),
        options::Command::Volumes => volumes::run(),
        options::Command::Up => ask::wait_until_known(),
    });
    match outcome {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => {
            eprintln!("fpguest {command}: {error}");
            ExitCode::FAILURE
        }
        Err(problem) => {
            eprint!("fpguest: {problem}\n{USAGE}");
            ExitCode::from(2)
        }
    }
}
