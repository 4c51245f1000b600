//! Checks what a guest reports about itself. The host must not trust these values: they may be
//! false, too long, or contain terminal control characters. No I/O.

use bytes::Bytes;
use prost::Message as _;

use super::message::{Failed, NEWEST, OLDEST, Welcome};

/// The longest text from a guest that is kept, in characters.
pub const MAX_TEXT: usize = 200;
/// The largest number of failed steps that is kept.
pub const MAX_FAILED: usize = 64;

/// Reason why the host rejects a guest's `Welcome`. No session begins.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadWelcome {
    #[error("the answer of the guest's agent cannot be decoded: {0}")]
    Unreadable(#[from] prost::DecodeError),
    /// The guest's agent supports no protocol version that this agent supports.
    #[error(
        "the guest's agent supports no protocol version that this agent supports ({OLDEST} to {NEWEST}); its own \
         version is {0:?}"
    )]
    Version(String),
    /// The guest confirmed another incarnation than the one it was sent.
    #[error("the guest's agent reports the identity of another VM")]
    Another,
}

/// Decodes and checks the guest's answer to a `Hello` that named `incarnation`. The texts in the
/// result are safe to store and display.
///
/// # Errors
/// Returns the reason why no session can begin.
pub fn welcome(payload: Bytes, incarnation: &str) -> Result<Welcome, BadWelcome> {
    checked(Welcome::decode(payload)?, incarnation)
}

/// Like [`welcome`], for a `Hello` without an identity. The guest counts as `incarnation`, and has no steps to take.
pub fn unchanged_welcome(payload: Bytes, incarnation: &str) -> Result<Welcome, BadWelcome> {
    let message = Welcome {
        incarnation: incarnation.to_owned(),
        failed: Vec::new(),
        settled: true,
        ..Welcome::decode(payload)?
    };
    checked(message, incarnation)
}

fn checked(message: Welcome, incarnation: &str) -> Result<Welcome, BadWelcome> {
    let agent_version = shown(&message.agent_version);
    if !(OLDEST..=NEWEST).contains(&message.version) {
        return Err(BadWelcome::Version(agent_version));
    }
    if message.incarnation != incarnation {
        return Err(BadWelcome::Another);
    }
    Ok(Welcome {
        agent_version,
        failed: failed(message.failed),
        os: shown(&message.os),
        kernel: shown(&message.kernel),
        ..message
    })
}

/// Limits the number of failed steps, and makes their texts safe to store and display.
pub fn failed(steps: Vec<Failed>) -> Vec<Failed> {
    let kept = steps.into_iter().take(MAX_FAILED).map(|step| Failed {
        step: shown(&step.step),
        reason: shown(&step.reason),
    });
    kept.collect()
}

/// Makes a text from a guest safe to display: removes control characters, including line ends, and
/// cuts the text to [`MAX_TEXT`].
pub fn shown(text: &str) -> String {
    let fit = text.chars().filter(|c| !c.is_control());
    fit.take(MAX_TEXT).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_changed(change: impl FnOnce(&mut Welcome)) -> Result<Welcome, BadWelcome> {
        let mut message = Welcome {
            version: NEWEST,
            incarnation: "vm.1".to_owned(),
            ..Welcome::default()
        };
        change(&mut message);
        welcome(message.encode_to_vec().into(), "vm.1")
    }

    #[test]
    fn an_answer_is_cut_to_what_may_be_kept() {
        let long = "\u{1b}[2J".repeat(1000);
        let kept = check_changed(|message| {
            message.os = long.clone();
            message.failed = vec![
                Failed {
                    step: long.clone(),
                    reason: String::new(),
                };
                1000
            ];
        });
        let kept = kept.unwrap();
        assert_eq!(kept.failed.len(), MAX_FAILED);
        for text in [&kept.os, &kept.failed[0].step] {
            assert_eq!(*text, "[2J".repeat(1000)[..MAX_TEXT]);
        }
    }

    #[test]
    fn whoever_lies_is_found_out() {
        for version in [0, NEWEST + 1] {
            let incompatible = check_changed(|message| message.version = version).unwrap_err();
            assert!(matches!(incompatible, BadWelcome::Version(_)));
        }
        let incompatible = check_changed(|message| message.incarnation = "vm.10".to_owned());
        assert_eq!(incompatible, Err(BadWelcome::Another));
        let incompatible = welcome(Bytes::from_static(&[255; 9]), "vm.1");
        assert!(matches!(incompatible, Err(BadWelcome::Unreadable(_))));
    }
}
