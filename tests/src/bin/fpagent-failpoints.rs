//! `fpagent` with failpoints (`os::failpoint`), and able to act as the next version (`domain::version`). It has both
//! only when it is built together with the tests.

fn main() -> std::process::ExitCode {
    cli::main()
}
