//! Creates overlays, and describes disks as chains of files.
//!
//! [`format`] and [`import`] handle the disks that users import.

pub mod import;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use formats::disk::complete;
pub use formats::disk::{format, partitions};
use os::{PAGE, sizing::Sizing};
use tokio::{
    process::Command,
    sync::{Mutex, Semaphore},
};

use self::format::NotADisk;
use crate::{
    confinement::ensure_no_writers,
    layout::{self, Layout},
    names::DiskLayerName,
    spec::DiskNode,
};

/// Lets QEMU allocate 2 KiB instead of 64 KiB for a small write, and copy nothing from the layers below.
const SUBCLUSTERS: &str = "extended_l2=on";

/// Position of the L1 table in a new overlay: behind the clusters of the header, the refcount table and its first
/// block.
const NEW_L1_OFFSET: u64 = 3 << 16;

/// Mode of a frozen layer: a layer that is never written again.
const FROZEN: u32 = 0o440;

/// An error while a disk was created or checked.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A file could not be read or written.
    #[error("{what}")]
    Io {
        /// The operation that failed.
        what: String,
        #[source]
        source: io::Error,
    },
    /// `qemu-img` failed.
    #[error("qemu-img {what}: {message}")]
    QemuImg {
        /// The `qemu-img` subcommand.
        what: String,
        /// The output of `qemu-img`.
        message: String,
    },
    /// The file cannot become the disk of an image.
    #[error(transparent)]
    NotADisk(#[from] NotADisk),
}

fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> DiskError {
    let what = what.into();
    move |source| DiskError::Io { what, source }
}

/// Runs a subcommand of `qemu-img`, and returns its output if that is piped.
async fn run(mut command: Command, what: &str) -> Result<Vec<u8>, DiskError> {
    os::environment::hide_credentials(command.as_std_mut());
    let failure = format!("cannot run qemu-img {what}");
    let child = command
        .kill_on_drop(true)
        .stderr(Stdio::piped())
        .spawn()
        .map_err(io_error(&failure))?;
    let output = child.wait_with_output().await.map_err(io_error(&failure))?;
    if output.status.success() {
        return Ok(output.stdout);
    }

    let message = String::from_utf8_lossy(&output.stderr);
    Err(DiskError::QemuImg {
        what: what.to_owned(),
        message: message.trim().replace('\n', "; "),
    })
}

/// Copies a small file. Pages of zeros become holes.
fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let content = fs::read(from)?;
    let copy = File::create(to)?;
    copy.set_len(content.len() as u64)?;
    for (number, page) in content.chunks(PAGE).enumerate() {
        if page != &[0; PAGE][..page.len()] {
            copy.write_all_at(page, (number * PAGE) as u64)?;
        }
    }
    Ok(())
}

/// Creates empty overlays. `qemu-img` runs once for each disk size and creates a template; each overlay is a copy of
/// the template, which takes a fraction of a millisecond.
#[derive(Debug, Clone)]
pub struct Overlays {
    layout: Layout,
    qemu_img: PathBuf,
    turns: Arc<Semaphore>,
    /// Held while a template is created: two VMs created at the same time may need the same template.
    making: Arc<Mutex<()>>,
}

impl Overlays {
    /// Creates overlays in the layers folder of `layout`.
    pub fn new(layout: Layout, qemu_img: PathBuf) -> Self {
        Self {
            layout,
            qemu_img,
            turns: Arc::new(Semaphore::new(Sizing::here().merges)),
            making: Arc::default(),
        }
    }

    /// Returns overlays for another data directory.
    pub(crate) fn in_layout(&self, layout: Layout) -> Self {
        Self::new(layout, self.qemu_img.clone())
    }

    /// Semaphore that limits how many VMs merge layers at the same time.
    pub(crate) fn turns(&self) -> Arc<Semaphore> {
        Arc::clone(&self.turns)
    }

    fn template_path(&self, bytes: u64) -> PathBuf {
        self.layout.root().join(format!("run/layer-{bytes}.qcow2"))
    }

    /// Creates the template for overlays of `bytes` bytes, if there is none yet. Call this ahead of [`Self::create`],
    /// outside the time-critical path.
    pub async fn prepare(&self, bytes: u64) -> Result<(), DiskError> {
        let path = self.template_path(bytes);
        let _one_at_a_time = self.making.lock().await;
        if path.exists() {
            return Ok(());
        }
        let mut name = path.as_os_str().to_owned();
        name.push(".new");
        let temporary = PathBuf::from(name);
        let mut command = Command::new(&self.qemu_img);
        command
            .args(["create", "-q", "-f", "qcow2", "-o", SUBCLUSTERS])
            .arg(&temporary)
            .arg(bytes.to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        run(command, "create").await?;
        fs::rename(&temporary, &path).map_err(io_error("cannot save the template for overlays"))
    }

    /// Creates an overlay. Only `user` (user id and group id) can read and write the file.
    pub fn create(
        &self,
        name: &DiskLayerName,
        bytes: u64,
        user: Option<(u32, u32)>,
    ) -> Result<(), DiskError> {
        let path = self.layout.layer(name);
        let made = copy_sparse(&self.template_path(bytes), &path)
            .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))
            .and_then(|()| match user {
                Some((uid, gid)) => chown(&path, Some(uid), Some(gid)),
                None => Ok(()),
            });
        made.map_err(|source| {
            // Removes the partial file, so that it is not taken for a layer. If this fails too, the first error is the
            // more useful one.
            drop(fs::remove_file(&path));
            DiskError::Io {
                what: format!("cannot create the overlay {name}"),
                source,
            }
        })
    }

    /// True if nothing was written to the overlay since it was created. The guest must be stopped and the disk flushed.
    /// A new overlay ends with its L1 table, and every write allocates at least an L2 table behind that.
    /// Growing an overlay can move its L1 table behind the written data, so a moved table counts as a write.
    pub fn is_untouched(&self, name: &DiskLayerName) -> io::Result<bool> {
        let file = File::open(self.layout.layer(name))?;
        // `l1_size` and `l1_table_offset` in the header (docs/interop/qcow2.rst in QEMU).
        let mut entries = [0; 4];
        let mut offset = [0; 8];
        file.read_exact_at(&mut entries, 36)?;
        file.read_exact_at(&mut offset, 40)?;
        let table_bytes = 8 * u64::from(u32::from_be_bytes(entries));
        Ok(u64::from_be_bytes(offset) == NEW_L1_OFFSET
            && NEW_L1_OFFSET + table_bytes == file.metadata()?.len())
    }

    pub fn is_frozen(&self, name: &DiskLayerName) -> io::Result<bool> {
        let file = fs::metadata(self.layout.layer(name))?;
        Ok(file.uid() == rustix::process::geteuid().as_raw() && file.mode() & 0o7777 == FROZEN)
    }

    /// Makes the agent the owner of a layer and the layer read-only. Fails if a process can still write to it. Freezing
    /// a frozen layer has no effect. Blocks.
    pub fn freeze(&self, name: &DiskLayerName) -> io::Result<()> {
        if self.is_frozen(name)? {
            return Ok(());
        }

        let path = self.layout.layer(name);
        ensure_no_writers(&File::open(&path)?)?;
        chown(&path, Some(rustix::process::geteuid().as_raw()), None)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(FROZEN))
    }
}

/// Returns the length that a QEMU process may give its files, if its disk has `disk_bytes` and its writable layer is
/// `layer`. The margin is for the tables of qcow2, for clusters that an earlier process has leaked, and for the state of
/// the devices.
pub(crate) fn max_file_bytes(
    layout: &Layout,
    layer: Option<&DiskLayerName>,
    disk_bytes: u64,
) -> u64 {
    let file = layer.and_then(|layer| fs::metadata(layout.layer(layer)).ok());
    disk_bytes.max(file.map_or(0, |file| file.len())) + disk_bytes / 256 + (64 << 20)
}

/// Returns the block nodes of a disk, topmost first: its layers (the writable one first), then the image's files.
pub fn chain(
    layers: &[DiskLayerName],
    image_disk: Option<&str>,
    image_layers: &[String],
) -> Vec<DiskNode> {
    let mut chain = layer_nodes(layers);
    if chain.is_empty() {
        return chain;
    }

    chain.extend(image_node(image_disk));
    // Without `NODE_PREFIX`: captures and merges treat the image as one node.
    chain.extend(
        image_layers
            .iter()
            .enumerate()
            .map(|(depth, sha256)| DiskNode {
                node: format!("image-{depth}"),
                path: layout::image(sha256),
            }),
    );
    chain
}

/// Returns the block nodes of layers, in the given order.
pub fn layer_nodes(layers: &[DiskLayerName]) -> Vec<DiskNode> {
    layers.iter().map(layer_node).collect()
}

/// Prefix of the names of all block nodes that belong to disks.
pub const NODE_PREFIX: &str = "d-";

/// Returns the block node of the image's disk, given the disk's SHA-256.
pub fn image_node(image_disk: Option<&str>) -> Option<DiskNode> {
    image_disk.map(|sha256| DiskNode {
        node: format!("{NODE_PREFIX}image"),
        path: layout::image(sha256),
    })
}

/// Returns the block node of one layer.
pub fn layer_node(name: &DiskLayerName) -> DiskNode {
    DiskNode {
        node: format!("{NODE_PREFIX}{name}"),
        path: layout::layer(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_overlay_takes_little_more_space_than_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(dir.path(), None).unwrap();
        let overlays = Overlays::new(layout.clone(), "qemu-img".into());
        let (bytes, name) = (64 << 20, DiskLayerName("A".into()));
        overlays.prepare(bytes).await.unwrap();
        overlays.create(&name, bytes, None).unwrap();
        let path = layout.layer(&name);
        let kib = || fs::metadata(&path).unwrap().blocks() / 2;
        assert!(kib() <= 32, "{} KiB", kib());
        for mib in 0..10 {
            qemu_io(&path, &format!("write {mib}M 4k")).await;
        }
        assert!(kib() <= 256, "{} KiB", kib());
    }

    #[tokio::test]
    async fn any_write_to_an_overlay_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(dir.path(), None).unwrap();
        let overlays = Overlays::new(layout.clone(), "qemu-img".into());
        let name = DiskLayerName("A".into());
        let path = layout.layer(&name);
        // Running VMs may have overlays without subclusters, which an older agent created.
        for options in [SUBCLUSTERS, "extended_l2=off"] {
            for size in ["1M", "1G", "8T"] {
                for write in ["write 512 512", "write -z 0 64k"] {
                    let mut create = Command::new("qemu-img");
                    create.args(["create", "-q", "-f", "qcow2", "-o", options]);
                    create.arg(&path).arg(size);
                    run(create, "create").await.unwrap();
                    qemu_io(&path, "read 0 4k").await;
                    assert!(overlays.is_untouched(&name).unwrap(), "{options} {size}");
                    qemu_io(&path, write).await;
                    assert!(
                        !overlays.is_untouched(&name).unwrap(),
                        "{options} {size} {write}"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn a_write_is_still_noticed_after_the_overlay_has_grown() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(dir.path(), None).unwrap();
        let overlays = Overlays::new(layout.clone(), "qemu-img".into());
        let (bytes, name) = (64 << 20, DiskLayerName("A".into()));
        overlays.prepare(bytes).await.unwrap();
        overlays.create(&name, bytes, None).unwrap();
        for command in ["write 0 4k", "truncate 2G"] {
            qemu_io(&layout.layer(&name), command).await;
        }
        assert!(!overlays.is_untouched(&name).unwrap());
    }

    async fn qemu_io(path: &Path, command: &str) {
        let mut io = Command::new("qemu-io");
        io.args(["-f", "qcow2", "-c", command]).arg(path);
        run(io, command).await.unwrap();
    }

    #[test]
    fn a_chain_ends_with_the_image() {
        let layers = [DiskLayerName("B".into()), DiskLayerName("A".into())];
        let nodes: Vec<_> = chain(&layers, Some("abc"), &["def".into()])
            .into_iter()
            .map(|node| node.node)
            .collect();
        assert_eq!(nodes, ["d-B", "d-A", "d-image", "image-0"]);
        assert!(chain(&[], Some("abc"), &[]).is_empty());
    }
}
