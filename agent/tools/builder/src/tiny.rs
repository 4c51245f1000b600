//! The files that `deploy/build-image.sh tiny` builds. `doctor` boots them, and container images get their kernel and
//! initrd.

use std::{
    fs,
    path::{Path, PathBuf},
};

use client::{failure::Failure, installed};
use guest::container::{WORD, WORD_WITH_SETTINGS, WORDS_WITH_STARTER};

/// A folder with the tiny image.
pub struct Tiny {
    pub kernel: PathBuf,
    pub initrd: PathBuf,
    pub disk: PathBuf,
    pub cmdline: String,
    pub ready_line: String,
    /// The words on the kernel's command line that start a container image. `None` if the initrd cannot do that.
    pub container_word: Option<&'static str>,
    /// The archive with the kernel's modules for container images. Earlier versions have none.
    pub modules: Option<PathBuf>,
}

impl Tiny {
    pub fn read(folder: &Path) -> Result<Self, Failure> {
        let file = folder.join("image.env");
        let text = fs::read_to_string(&file).map_err(|error| {
            Failure::refused(
                format!("there is no guest to boot: {}: {error}", file.display()),
                installed::HOW_TO_GET,
            )
        })?;
        let (Some(cmdline), Some(ready_line)) =
            (setting(&text, "CMDLINE"), setting(&text, "READY_LINE"))
        else {
            return Err(Failure::refused(
                format!("{} has no CMDLINE or no READY_LINE", file.display()),
                "build the guest again with `deploy/build-image.sh tiny DIR`",
            ));
        };

        Ok(Self {
            kernel: folder.join("vmlinuz"),
            initrd: folder.join("initrd"),
            disk: folder.join("disk.qcow2"),
            cmdline,
            ready_line,
            container_word: setting(&text, "CONTAINERS").map(|version| match &*version {
                "yes" => WORD,
                "2" => WORD_WITH_SETTINGS,
                _ => WORDS_WITH_STARTER,
            }),
            modules: Some(folder.join("modules.tar.zst")).filter(|file| file.exists()),
        })
    }

    /// Returns the arguments of `fpagent` that import this image.
    pub fn import_command(&self, name: &str) -> Vec<String> {
        vec![
            "image".to_owned(),
            "import".to_owned(),
            name.to_owned(),
            format!("--kernel={}", self.kernel.display()),
            format!("--initrd={}", self.initrd.display()),
            format!("--disk={}", self.disk.display()),
            format!("--cmdline={}", self.cmdline),
            format!("--ready-line={}", self.ready_line),
        ]
    }
}

/// The value of a line `NAME=VALUE`, without quotes.
fn setting(text: &str, name: &str) -> Option<String> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    line.map(|value| value.trim().trim_matches('"').to_owned())
}
