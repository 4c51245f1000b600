//! What the host and `fpguest` agree on for starters. A *starter* is a guest that has booted as far as it can without
//! the disk of a container image. The host captures it, and loads it with the disk of each VM.

/// The word on an image's command line which says that its initrd can run as a starter.
pub const WORD: &str = "fp.starter";
/// The word with which the host boots a starter.
pub const WAIT_WORD: &str = "fp.starter=wait";
/// What a starter prints on its console when it can be captured.
pub const WAITING_LINE: &str = "forkypig-starter waits";
/// Size of the empty disk that a starter is booted with. The disk of every image is larger.
pub const EMPTY_DISK_BYTES: u64 = 1 << 20;

/// Returns whether a guest with this kernel command line can come from a starter.
pub fn is_possible(cmdline: &str) -> bool {
    let mut words = cmdline.split_whitespace();
    words.clone().any(|word| word == WORD) && !words.any(needs_boot)
}

/// True for words that turn the starter off, or the initrd's init or the agent, which it needs.
fn needs_boot(word: &str) -> bool {
    matches!(word, "fp.starter=off" | "fp.agent=off" | "fp.echo" | "--")
        || word.starts_with("fp.hostile=")
        || word.starts_with("rdinit=")
}

#[cfg(test)]
mod tests {
    use super::is_possible;

    #[test]
    fn a_starter_needs_the_mark_and_the_agent() {
        for (cmdline, expected) in [
            ("quiet fp.container=2 fp.starter", true),
            ("fp.container=2 fp.starter fp.grow=off", true),
            ("quiet fp.container=2", false),
            ("fp.container=2 fp.starter fp.starter=off", false),
            ("fp.agent=off fp.container=2 fp.starter", false),
            ("fp.container=2 fp.starter rdinit=/bin/sh", false),
        ] {
            assert_eq!(is_possible(cmdline), expected, "{cmdline}");
        }
    }
}
