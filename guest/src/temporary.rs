//! Tells a guest that it is a temporary fork, which must show the state of its snapshot. The fork has a setting for that.

use std::collections::BTreeMap;

/// The setting of a fork that continues a build. It keeps its SSH host keys, so that a step finds the same files with and
/// without the cache.
pub const BUILD_SETTING: &str = "forkypig.build";
const SETTING: &str = "forkypig.temporary";

/// What a temporary fork is for. In all of them, the image's hooks do not run, and a waiting mark does not return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Its files are read. All programs are stopped.
    Diff,
    /// A program runs beside the others.
    Test,
    /// Like `Test`, with the user and the variables of a sandbox.
    SandboxTest,
}

impl Purpose {
    /// Returns `None` for an ordinary VM.
    pub fn of(settings: &BTreeMap<String, String>) -> Option<Self> {
        let value = settings.get(SETTING)?;
        [Self::Diff, Self::Test, Self::SandboxTest]
            .into_iter()
            .find(|purpose| purpose.name() == value)
    }

    /// The key and the value for the fork's settings.
    pub fn setting(self) -> (String, String) {
        (SETTING.to_owned(), self.name().to_owned())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Diff => "diff",
            Self::Test => "test",
            Self::SandboxTest => "sandbox-test",
        }
    }
}
