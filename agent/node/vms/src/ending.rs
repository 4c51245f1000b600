//! Determines how a VM's process ended, from what QEMU, the kernel and the guest reported. Pure. Called by the VM's
//! task.

use qemu::{exits::Cause, machine::Ending, qmp::ShutdownCause};

/// The text with which a Linux kernel starts its panic message.
const PANIC: &[u8] = b"Kernel panic - not syncing: ";
/// How many bytes at the end of the console are searched for a panic: only a trace follows the message.
const LAST_BYTES: usize = 16 * 1024;
/// Maximum length of the quoted panic message, in characters.
const WORDS: usize = 160;

/// Returns the cause of the end and a description for people. `console` is the guest's output. It only adds the panic
/// message to the description, and never affects the cause.
pub fn explain(ending: &Ending, console: &[u8]) -> (Cause, String) {
    if let Some(killed) = ending.out_of_memory {
        return (Cause::OutOfMemory, killed.to_string());
    }
    match ending.cause {
        Some(ShutdownCause::GuestShutdown) => (Cause::Poweroff, "the guest powered off".to_owned()),
        Some(ShutdownCause::GuestReset) => (Cause::Reboot, "the guest reset itself".to_owned()),
        Some(ShutdownCause::GuestPanic) => {
            let message =
                words_after(PANIC, console).map_or_else(String::new, |words| format!(": {words}"));
            (
                Cause::Panic,
                format!("the guest's kernel panicked{message}"),
            )
        }
        _ => {
            let log = match ending.log.as_str() {
                "" => String::new(),
                log => format!(": {log}"),
            };
            let detail = format!("QEMU ended unexpectedly ({}){log}", ending.exit);
            (Cause::Crash, detail)
        }
    }
}

/// The cause for a boot that was not completed. A reset or poweroff before the guest was ready counts as a failed boot.
pub fn of_boot(cause: Cause) -> Cause {
    match cause {
        Cause::Reboot | Cause::Poweroff => Cause::BootFailed,
        other => other,
    }
}

/// Says which programs a guest has killed in its shutdown, if its `console` names any.
pub fn killed_programs(console: &[u8]) -> Option<String> {
    let names = words_after(guest::shutdown::KILLED.as_bytes(), console)?;
    Some(format!(
        "these programs did not end in time, and may not have saved their work: {names}"
    ))
}

/// The rest of the last line with `prefix`, short and printable, because a guest can print anything.
fn words_after(prefix: &[u8], console: &[u8]) -> Option<String> {
    let last = &console[console.len().saturating_sub(LAST_BYTES)..];
    let at = last
        .windows(prefix.len())
        .rposition(|window| window == prefix)?;
    let line = &last[at + prefix.len()..];
    let words: String = line
        .iter()
        .take_while(|byte| !b"\r\n".contains(byte))
        .filter(|byte| byte.is_ascii_graphic() || **byte == b' ')
        .take(WORDS)
        .map(|byte| char::from(*byte))
        .collect();
    Some(words).filter(|words| !words.is_empty())
}

#[cfg(test)]
mod tests {
    use os::{oom, process::Exit};

    use super::*;

    fn ending(cause: Option<ShutdownCause>) -> Ending {
        Ending {
            exit: Exit::Signal(9),
            cause,
            log: "a warning".into(),
            out_of_memory: None,
        }
    }

    #[test]
    fn ends_are_told_apart() {
        let cause = |cause| explain(&ending(cause), b"").0;
        use ShutdownCause::*;
        assert_eq!(cause(Some(GuestShutdown)), Cause::Poweroff);
        assert_eq!(cause(Some(GuestReset)), Cause::Reboot);
        assert_eq!(cause(Some(GuestPanic)), Cause::Panic);
        assert_eq!(cause(Some(Host)), Cause::Crash);
        assert_eq!(cause(None), Cause::Crash);
        let killed = Ending {
            out_of_memory: Some(oom::Cause::Host),
            ..ending(None)
        };
        assert_eq!(explain(&killed, b"").0, Cause::OutOfMemory);
        let (_, detail) = explain(&ending(None), b"");
        assert!(detail.ends_with(": a warning"), "{detail}");
    }

    #[test]
    fn a_panic_is_explained_in_the_guests_words_and_no_more() {
        let words = |console: &[u8]| explain(&ending(Some(ShutdownCause::GuestPanic)), console).1;
        assert_eq!(words(b""), "the guest's kernel panicked");
        let console = b"[1.0] Kernel panic - not syncing: old\r\n[2.0] Kernel panic - not syncing: sysrq\x1b[2J crash\r\nCPU: 0";
        assert_eq!(
            words(console),
            "the guest's kernel panicked: sysrq[2J crash"
        );
        let long = [PANIC, &[b'x'; 5_000]].concat();
        assert!(words(&long).len() < 200);
        let far = [PANIC, b"x\n", &[b'y'; LAST_BYTES]].concat();
        assert_eq!(words(&far), "the guest's kernel panicked");
    }
}
