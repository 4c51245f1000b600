//! The only place that draws conclusions from the wording of our own messages.
//!
//! Failures have typed causes. These functions are for what an older version has written: the reasons that agents up to
//! 0.6.0 have stored, and the answers of the guest agents in old snapshots. The marks that [`Cause`] writes are in
//! stored reasons, so they must not change.

use std::fmt;

/// A cause that can be recognised in a failure reason. `Display` writes the cause's mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The guest did not become ready in time. The mark starts the reason.
    BootTimeout,
    /// The VM requires KVM, which its host lacks. The mark is anywhere in the reason.
    NoKvm,
    /// The host has too little free memory. The mark starts the reason.
    NoMemory,
    /// A write failed with `ENOSPC`. The mark is the operating system's message, anywhere in the reason.
    NoSpaceLeft,
    /// The host has too little free disk space. The mark starts the reason.
    NoDisk,
    /// A fork cannot mount the volumes or layers that were asked for. The mark is anywhere in the reason.
    NotMounted,
}

impl Cause {
    const ALL: [Self; 6] = [
        Self::BootTimeout,
        Self::NoKvm,
        Self::NoMemory,
        Self::NoSpaceLeft,
        Self::NoDisk,
        Self::NotMounted,
    ];

    /// Returns the cause that is marked in `reason`. With several marks, the first variant counts.
    pub fn of(reason: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| {
            if cause.is_prefix() {
                reason.starts_with(cause.mark())
            } else {
                reason.contains(cause.mark())
            }
        })
    }

    /// Returns the cause whose mark starts `reason`, and the text after the mark. Ignores marks that can be anywhere.
    pub fn split(reason: &str) -> Option<(Self, &str)> {
        let mut prefixes = Self::ALL.into_iter().filter(|cause| cause.is_prefix());
        prefixes.find_map(|cause| Some((cause, reason.strip_prefix(cause.mark())?)))
    }

    fn is_prefix(self) -> bool {
        matches!(self, Self::BootTimeout | Self::NoMemory | Self::NoDisk)
    }

    fn mark(self) -> &'static str {
        match self {
            Self::BootTimeout => "boot-timeout: ",
            Self::NoKvm => "KVM was asked for",
            Self::NoMemory => "no-capacity: ",
            Self::NoSpaceLeft => "No space left on device",
            Self::NoDisk => "disk-full: ",
            Self::NotMounted => "cannot mount its",
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.mark())
    }
}

/// True for a guest agent's refusal of a request that is newer than itself.
pub fn is_unknown_request(refusal: &str) -> bool {
    // The second text is that of the sandbox service, which fails to decode the request.
    refusal.ends_with("does not support this request") || refusal.starts_with("unknown variant")
}

/// True for a line of a build's log that is a warning. The log is stored as text.
pub fn is_warning(line: &str) -> bool {
    line.starts_with("warning:")
}

/// True for a failure that offers to boot a snapshot's disk, because the host cannot load its memory.
pub fn offers_disk_boot(reason: &str) -> bool {
    reason.contains("--boot-disk boots its disk instead")
}

/// True if QEMU's output or an older reason names `ENOSPC`.
pub fn names_full_disk(text: &str) -> bool {
    text.contains(Cause::NoSpaceLeft.mark())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_marks_are_written_and_read() {
        for (cause, reason, is_prefix) in [
            (Cause::BootTimeout, "boot-timeout: …", true),
            (Cause::NoKvm, "KVM was asked for…", false),
            (Cause::NoMemory, "no-capacity: …", true),
            (Cause::NoSpaceLeft, "No space left on device…", false),
            (Cause::NoDisk, "disk-full: …", true),
        ] {
            assert_eq!(format!("{cause}…"), reason);
            assert_eq!(Cause::of(reason), Some(cause));
            assert_eq!(Cause::split(reason), is_prefix.then_some((cause, "…")));
            let nested = format!("member a: {reason}");
            assert_eq!(Cause::of(&nested), (!is_prefix).then_some(cause));
            assert_eq!(Cause::split(&nested), None);
        }
    }

    #[test]
    fn a_reason_can_have_two_marks() {
        let rest = "cannot write: No space left on device (os error 28)";
        let reason = format!("disk-full: {rest}");
        assert_eq!(Cause::of(&reason), Some(Cause::NoSpaceLeft));
        assert_eq!(Cause::split(&reason), Some((Cause::NoDisk, rest)));
    }
}
