//! Guest images that `deploy/build-image.sh` creates.

use std::{collections::BTreeMap, env, fs, path::PathBuf};

use anyhow::Context as _;

use crate::{repository, timeouts};

/// A guest image.
#[derive(Debug, Clone, Copy)]
pub enum Image {
    /// A small image with Busybox.
    Tiny,
    /// Debian with systemd.
    Debian,
}

/// Environment variable that selects the image for tests that work with either: `tiny` (default) or `debian`. If
/// it is set, this image also replaces the minimal guest.
const GUESTS: &str = "FP_TEST_GUESTS";

/// Environment variable with the boot timeout of guests, such as `5m`, for slow hosts.
const BOOT_TIMEOUT: &str = "FP_TEST_BOOT_TIMEOUT";

impl Image {
    /// Returns the image for tests that work with either: [`Image::Tiny`], unless `FP_TEST_GUESTS` selects the other.
    pub fn of_guests() -> anyhow::Result<Self> {
        match env::var(GUESTS).as_deref() {
            Err(env::VarError::NotPresent) | Ok("tiny") => Ok(Self::Tiny),
            Ok("debian") => Ok(Self::Debian),
            other => anyhow::bail!("{GUESTS} is {other:?}, but must be tiny or debian"),
        }
    }

    /// True if `FP_TEST_GUESTS` is set.
    pub(crate) fn is_selected() -> bool {
        env::var_os(GUESTS).is_some()
    }

    /// Memory that a VM with this image needs, as a value for `--memory`.
    pub fn memory(self) -> &'static str {
        match self {
            Self::Tiny => "256M",
            Self::Debian => "512M",
        }
    }

    /// Directory with the image's files: the one that `FP_TEST_IMAGE` or `FP_TEST_DEBIAN` names, or a directory in
    /// `.local/image`.
    pub fn folder(self) -> PathBuf {
        let (variable, _) = self.names();
        env::var_os(variable).map_or_else(|| self.usual_folder(), PathBuf::from)
    }

    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Tiny => ("FP_TEST_IMAGE", "tiny"),
            Self::Debian => ("FP_TEST_DEBIAN", "debian"),
        }
    }

    fn usual_folder(self) -> PathBuf {
        repository().join(".local/image").join(self.names().1)
    }

    /// Returns the options of `fpagent image import` for this image. `words` are added to the kernel's command line.
    pub fn import_options(self, words: &str) -> anyhow::Result<Vec<String>> {
        let folder = self.folder();
        let text = fs::read_to_string(folder.join("image.env")).with_context(|| {
            let kind = self.names().1;
            let usual = format!("deploy/build-image.sh {kind} .local/image/{kind}");
            format!("{}: run {usual}", folder.display())
        })?;
        let settings: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.split_once('='))
            .map(|(key, value)| (key, value.trim_matches('"')))
            .collect();
        let setting = |key: &str| {
            let value = settings.get(key).copied();
            value.with_context(|| format!("image.env has no {key}"))
        };
        let file = |name: &str| folder.join(name).display().to_string();
        // An emulated guest needs up to 30 ms of processor time for each record. Two records a second are enough here.
        let words: Vec<&str> = words
            .split_whitespace()
            .map(|word| match word {
                "fp.pulse" => "fp.pulse=500",
                other => other,
            })
            .collect();
        let cmdline = format!("{} {}", setting("CMDLINE")?, words.join(" "));
        let usual = match self {
            Self::Tiny => timeouts::BOOT,
            Self::Debian => timeouts::DEBIAN_BOOT,
        };
        let boot_timeout = env::var(BOOT_TIMEOUT).unwrap_or_else(|_| usual.to_owned());
        let options = [
            ("--kernel", file("vmlinuz")),
            ("--initrd", file("initrd")),
            ("--disk", file("disk.qcow2")),
            ("--cmdline", cmdline.trim().to_owned()),
            ("--ready-line", setting("READY_LINE")?.to_owned()),
            ("--boot-timeout", boot_timeout),
        ];
        let words = options.map(|(option, value)| [option.to_owned(), value]);
        Ok(words.into_iter().flatten().collect())
    }
}
