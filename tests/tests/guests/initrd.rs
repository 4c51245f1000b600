//! The size of an initrd does not matter.

use std::fs;

use anyhow::Context as _;
use harness::{cluster::Cluster, guests::shell, image::Image};

#[test]
fn a_microvm_boots_with_an_initrd_that_nearly_fills_its_last_page() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let mut options = Image::Tiny.import_options("")?;
    let path = options
        .iter_mut()
        .find(|word| word.ends_with("/initrd"))
        .context("no initrd")?;
    let mut initrd = fs::read(&path)?;
    initrd.resize(initrd.len().next_multiple_of(4096) + 4092, 0);
    *path = cluster.folder().join("initrd").display().to_string();
    fs::write(path, initrd)?;

    let mut import = vec!["image", "import", "odd"];
    import.extend(options.iter().map(String::as_str));
    for words in [
        &import[..],
        &["vm", "create", "v", "--image", "odd", "--wait"],
        &["fork", "v"],
    ] {
        cluster.node(1).fp(words)?.success()?;
    }
    assert!(shell(&cluster, 1, "v-1", "ls /sys/firmware/acpi/tables")?.contains("DSDT"));
    Ok(())
}
