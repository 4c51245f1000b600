//! `fpagent`: the daemon and its client in one program.

fn main() -> std::process::ExitCode {
    // The build scripts set the variable. Only this file reads it, so that a new commit recompiles nothing else.
    cli::main_with_commit(option_env!("FP_COMMIT"))
}
