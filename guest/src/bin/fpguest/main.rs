//! `fpguest`, the program inside a guest. The guest's init starts it, see `deploy/build-image.sh`.
//!
//! The program is part of every initrd. To keep it small, it is linked statically and uses no
//! library for its command line.

mod agent;
mod ask;
mod beat;
mod churn;
mod echo;
mod fill;
mod hostile;
mod init;
mod options;
mod ports;
mod pulse;
mod sys;

use std::process::ExitCode;

const USAGE: &str = "\
usage: fpguest agent
       fpguest fork [-n 1] [--name NAME]
       fpguest exit CODE
       fpguest wait [CHILD...]
       fpguest get KEY
       fpguest identity | watch | up
       fpguest pulse --disk FILE [--raw DEVICE [--raw-offset 0]] [--interval-ms 100]
       fpguest beat [--interval-ms 50]
       fpguest churn [--mib 64] [--disk FILE]
       fpguest fill [--mib 64] [--rate MIB]
       fpguest echo --port NAME
       fpguest hostile --kind KIND
       fpguest init | entrypoint

agent  serves the host through the virtio-serial port org.forkypig.agent, and programs in this VM
       through the socket /run/forkypig/agent.sock
fork   forks this VM if the VM may do so; prints the names of the children in the parent, and 0 and
       the child's index in each child
exit   ends this VM with the exit code CODE
wait   prints the name and exit code of each child of this VM when the child ends; fails if a child
       does not end with exit code 0
get    prints the setting or secret KEY of this fork (fpagent fork --set, --secret)
identity
       prints the identity of this VM
watch  prints the identity of this VM now and whenever it changes
up     waits until the host has sent the identity of this VM; returns immediately if there is no
       host or the agent is turned off
pulse  writes numbered records with checksums to memory, to FILE (synced) and to standard output;
       with --raw also to 2.3 MiB of a block device, without caching
beat   prints a mark at each interval
churn  rewrites and zeroes memory as fast as possible on each processor, and checks the previous
       content; with --disk also rewrites the blocks of a file
fill   fills memory once; with --rate also rewrites this many MiB of it per second
echo   sends back all data that arrives at a virtio-serial port
hostile
       replaces the agent with one that violates the protocol, to test the host. Kinds: silent deaf
       rubbish zeros version another length endless tiny overrun opens credits foreign; honest runs
       the real agent; name uses the VM's name as the kind
init   runs as the first process of a guest; the kernel starts it as /sbin/init
entrypoint
       is process 1 of a container image until it becomes the image's program; init starts it
";

fn main() -> ExitCode {
    if init::is_asked_for(std::env::args_os()) {
        return init::run();
    }
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = words.split_first() else {
        eprint!("{USAGE}");
        return ExitCode::from(2);
    };
    if words.iter().any(|word| word == "--help" || word == "-h") {
        print!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let outcome = options::parse(command, rest).map(|command| match command {
        options::Command::Agent => agent::run(),
        options::Command::Entrypoint => init::entrypoint::run(),
        options::Command::Ask(ask) => ask::run(&ask),
        options::Command::Up => ask::wait_until_known(),
        options::Command::Pulse(pulse) => pulse::run(&pulse),
        options::Command::Beat { interval } => beat::run(interval),
        options::Command::Churn(churn) => churn::run(&churn),
        options::Command::Fill(fill) => fill::run(&fill),
        options::Command::Echo { port } => echo::run(&port),
        options::Command::Hostile { kind } => hostile::run(&kind),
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
