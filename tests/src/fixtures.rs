//! Heavy guests that are booted once, and then forked by each test whose subject is not their boot.
//!
//! The first test that needs a fixture makes it in a cluster of its own, and exports its snapshot to `target/tests/fixtures`.
//! Other tests wait for that file. Its name has a hash of all inputs, so a changed input makes a new one.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context as _;

use crate::{
    archives,
    cluster::Cluster,
    containers,
    fpagent::{self, Answer},
    image::Image,
    repository,
    task_images::fp,
};

/// A guest that has booted.
#[derive(Debug, Clone, Copy)]
pub enum Fixture {
    /// [`Image::Debian`] with 512 MiB.
    Debian,
    /// The container image with apt, pip, Git and curl, with 1 GiB. It runs no services.
    Clients,
}

impl Fixture {
    /// The name of the snapshot.
    fn name(self) -> &'static str {
        match self {
            Self::Debian => "warm-debian",
            Self::Clients => "warm-clients",
        }
    }

    /// Boots the guest as the VM `v`.
    fn boot(self, cluster: &Cluster) -> anyhow::Result<()> {
        let options = match self {
            Self::Debian => {
                cluster.import_image("debian", Image::Debian, "")?;
                "--image debian --memory 512M"
            }
            Self::Clients => {
                let import = format!(
                    "import clients docker-archive:{} --timeout 10m",
                    container().display()
                );
                containers::image(cluster, &import)?.success()?;
                "--image clients --memory 1G -- sleep infinity"
            }
        };
        fp(cluster, &format!("vm create v --wait {options}"))?;
        fp(cluster, "vm wait v --for ready").map(drop)
    }

    /// The files that decide what the guest is, apart from QEMU.
    fn inputs(self) -> Vec<PathBuf> {
        let (image, mut files) = match self {
            Self::Debian => (Image::Debian, Vec::new()),
            Self::Clients => (Image::Tiny, vec![container()]),
        };
        files.extend(
            ["image.env", "vmlinuz", "initrd", "disk.qcow2"].map(|name| image.folder().join(name)),
        );
        files.push(fpagent::binary());
        files
    }

    /// Opens the archive, and makes it if necessary.
    fn archive(self) -> anyhow::Result<File> {
        let qemu = Command::new("qemu-system-x86_64")
            .arg("--version")
            .output()?;
        // A snapshot under KVM depends on the host's CPU, which can change with a reboot.
        let host = fs::read("/proc/sys/kernel/random/boot_id")?;
        let recipe = [include_str!("fixtures.rs"), include_str!("image.rs")];
        let key = hash(&self.inputs(), (recipe, qemu.stdout, host))?;

        let folder = repository().join("target/tests/fixtures").join(self.name());
        make_once(&folder, &format!("{key:016x}.fps"), |file| {
            let cluster = Cluster::start(1)?;
            self.boot(&cluster)?;
            fp(&cluster, &format!("snapshot create v {}", self.name()))?;
            let export = ["snapshot", "export", self.name(), &file.to_string_lossy()];
            cluster.node(1).fp(&export)?.success()
        })
    }
}

impl Cluster {
    /// Imports a fixture's snapshot through the first node.
    pub fn import_fixture(&self, fixture: Fixture) -> anyhow::Result<()> {
        let archive = fixture
            .archive()
            .with_context(|| format!("cannot make {}", fixture.name()))?;
        let mut import = archives::command(self, self.folder(), "snapshot import - --timeout 10m");
        Answer::from(import.stdin(archive).output()?).success()
    }

    /// Imports a fixture, and forks it on the first node. Without `--egress` or `--allow` in `options`, the fork has no
    /// network.
    pub fn fork_fixture(&self, fixture: Fixture, options: &str) -> anyhow::Result<()> {
        self.import_fixture(fixture)?;
        fp(
            self,
            &format!("fork @{} --node node1 {options}", fixture.name()),
        )
        .map(drop)
    }
}

fn container() -> PathBuf {
    repository().join(".local/image/container/debian.tar")
}

/// Hashes the sizes and times of files, because each test would otherwise read gigabytes.
fn hash(files: &[PathBuf], values: impl Hash) -> anyhow::Result<u64> {
    let mut hasher = DefaultHasher::new();
    values.hash(&mut hasher);
    for file in files {
        let metadata = fs::metadata(file)
            .with_context(|| format!("{}: deploy/test.sh --all builds it", file.display()))?;
        (file, metadata.len(), metadata.modified()?).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Opens the file `name` in `folder`. If it is missing, `make` writes it, and it replaces the folder's other files. A run with
/// other inputs may delete it as soon as this returns.
fn make_once(
    folder: &Path,
    name: &str,
    make: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<File> {
    fs::create_dir_all(folder)?;
    let lock = File::open(folder)?;
    lock.lock()?;

    let file = folder.join(name);
    if !file.exists() {
        for outdated in fs::read_dir(folder)? {
            fs::remove_file(outdated?.path())?;
        }
        let unfinished = folder.join("unfinished");
        make(&unfinished)?;
        fs::rename(unfinished, &file)?;
    }
    Ok(File::open(file)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixture_is_made_again_only_after_a_change_or_a_failure() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let folder = root.path().join("fixture");
        let inputs = [root.path().join("input")];
        let get = |content: &str| {
            let file = make_once(&folder, &hash(&inputs, ())?.to_string(), |file| {
                fs::write(file, content)?;
                anyhow::ensure!(content != "half", "it has failed");
                Ok(())
            })?;
            anyhow::Ok(std::io::read_to_string(file)?)
        };

        fs::write(&inputs[0], "old")?;
        assert_eq!([get("first")?, get("second")?], ["first", "first"]);

        fs::write(&inputs[0], "changed")?;
        assert!(get("half").is_err());
        assert_eq!(get("third")?, "third");
        assert_eq!(fs::read_dir(&folder)?.count(), 1);
        Ok(())
    }
}
