//! Imports images into a [`Cluster`], and waits for its VMs.

use anyhow::Context as _;
use serde_json::Value;

use super::{Cluster, TIMEOUT};
use crate::{image::Image, minimal, wait_for};

impl Cluster {
    /// Imports the tiny image as `name`. `words` are added to the kernel's command line.
    pub fn import(&self, name: &str, words: &str) -> anyhow::Result<()> {
        self.import_image(name, Image::Tiny, words)
    }

    /// Imports an image as `name`. `words` are added to the kernel's command line.
    pub fn import_image(&self, name: &str, image: Image, words: &str) -> anyhow::Result<()> {
        self.import_with(name, &image.import_options(words)?)
    }

    /// Imports the image of [`Image::of_guests`] as `guest`.
    pub fn import_guest(&self) -> anyhow::Result<()> {
        self.import_image("guest", Image::of_guests()?, "")
    }

    /// Imports the guest without Linux as `minimal`. With `fp.pulse` in `words` it writes records. If `FP_TEST_GUESTS` is
    /// set, imports the image of [`Image::of_guests`] under this name instead.
    pub fn import_minimal(&self, words: &str) -> anyhow::Result<()> {
        if Image::is_selected() {
            return self.import_image("minimal", Image::of_guests()?, words);
        }
        let files = tempfile::tempdir()?;
        self.import_with("minimal", &minimal::import_options(files.path(), words)?)
    }

    fn import_with(&self, name: &str, options: &[String]) -> anyhow::Result<()> {
        let import = ["image", "import", name].into_iter();
        let import: Vec<&str> = import.chain(options.iter().map(String::as_str)).collect();
        self.node(1).fp(&import)?.success()
    }

    /// Returns a VM as `fpagent vm show` prints it on the node `through`.
    pub fn vm(&self, through: usize, name: &str) -> anyhow::Result<Value> {
        self.node(through).json(&["vm", "show", name])
    }

    /// Waits until a VM is in `state`, and returns the VM.
    pub fn wait_vm(&self, through: usize, name: &str, state: &str) -> anyhow::Result<Value> {
        let mut last = Value::Null;
        let found = wait_for(&format!("VM {name} to be {state}"), TIMEOUT, || {
            let answer = self.node(through).fp(&["vm", "show", name, "-o", "json"])?;
            last = answer
                .json()
                .unwrap_or_else(|error| Value::String(error.to_string()));
            Ok((last["state"] == state).then(|| last.clone()))
        });
        found.with_context(|| format!("last known state of the VM: {last}"))
    }

    /// Waits until a guest with `fp.pulse` has printed `more` additional records on its console.
    pub fn wait_pulses(&self, name: &str, more: usize) -> anyhow::Result<()> {
        let count = || -> anyhow::Result<usize> {
            let log = self.node(1).fp(&["logs", name])?;
            log.success()?;
            Ok(test_guest::history::parse_console(&log.out).len())
        };
        let before = count()?;
        let what = format!("{more} more records of {name}");
        wait_for(&what, TIMEOUT, || {
            Ok((count()? >= before + more).then_some(()))
        })
    }
}
