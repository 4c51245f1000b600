//! Writes files to a folder, and reads them back.

use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    slice,
    sync::Arc,
};

use domain::{BucketLocation, BucketSettings, ClusterId, UploadId};
use proptest::prelude::*;
use store::{BucketError, Credentials, Key, Objects, Secrets};
use tempfile::TempDir;

use super::{
    index::{folder, index_name},
    *,
};
use crate::transfer::pack;

const CLUSTER: ClusterId = ClusterId(1);
const UPLOAD: UploadId = UploadId(2);
/// Two or three parts in each chunk.
const SMALL: Limits = Limits {
    chunk: 150,
    inline: 100,
};
const SIZE: u64 = 20 * BLOCK + 700;
/// Offsets and values of the bytes of the sample that are not zero.
const SAMPLE: [(u64, u8); 5] = [
    (0, 1),
    (9000, 2),
    (BLOCK, 3),
    (7 * BLOCK + 5, 4),
    (SIZE - 1, 5),
];

struct Folder {
    root: TempDir,
    objects: Arc<Objects>,
}

impl Folder {
    async fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let settings = BucketSettings {
            location: BucketLocation {
                url: root.path().display().to_string(),
                ..BucketLocation::default()
            },
            sealed_secrets: Vec::new(),
            key_id: String::new(),
            owner: 1,
            is_read_only: false,
            backup_every: 0,
            keep_backups: 0,
        };
        let secrets = Secrets {
            key: Key::parse(&format!("fpstore1-{}", "A".repeat(43))).unwrap(),
            credentials: Credentials::None,
        };
        let objects = Arc::new(Objects::open(CLUSTER, &settings, &secrets).unwrap());
        objects.claim().await.unwrap();

        let this = Self { root, objects };
        fs::create_dir_all(this.upload_path()).unwrap();
        this
    }

    fn path(&self, object: &str) -> PathBuf {
        self.root.path().join(CLUSTER.to_string()).join(object)
    }

    fn upload_path(&self) -> PathBuf {
        self.path(&folder(UPLOAD))
    }

    /// Returns the size of each object.
    fn write(&self, bytes: &[(u64, u8)], limits: Limits) -> Vec<u64> {
        let mut writer = Writer::new(&self.objects, UPLOAD, sparse(bytes), limits).unwrap();
        let mut all: Vec<_> = std::iter::from_fn(|| writer.next_chunk().unwrap()).collect();
        all.push(writer.finish().unwrap());
        for object in &all {
            fs::write(self.path(&object.name), &object.encrypted).unwrap();
        }
        all.iter()
            .map(|object| object.encrypted.len() as u64)
            .collect()
    }

    async fn read(&self, ranges: &[Range<u64>]) -> Vec<u8> {
        let stored = StoredFile::open(&self.objects, UPLOAD).await.unwrap();
        assert_eq!(stored.size, SIZE);
        let file = sparse(&[]);
        for run in stored.runs(ranges) {
            let encrypted = stored.get(&self.objects, &run).await.unwrap();
            stored
                .unpack(&self.objects, &run, encrypted, |at, data| {
                    pack::write(&file, at, data, ranges)
                })
                .unwrap();
        }
        content(&file)
    }

    async fn check(&self, depth: Depth) -> Result<u64, StoredError> {
        check_upload(&self.objects, UPLOAD, depth).await
    }
}

fn sparse(bytes: &[(u64, u8)]) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(SIZE).unwrap();
    for (offset, byte) in bytes {
        file.write_all_at(&[*byte], *offset).unwrap();
    }
    file
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; SIZE as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

#[tokio::main(flavor = "current_thread")]
async fn round_trip(mut bytes: Vec<(u64, u8)>, ranges: &[Range<u64>], limits: Limits) {
    let folder = Folder::new().await;
    let sizes = folder.write(&bytes, limits);
    assert_eq!(
        folder.check(Depth::Content).await.unwrap(),
        sizes.iter().sum::<u64>()
    );

    bytes.retain(|(offset, _)| ranges.iter().any(|range| range.contains(offset)));
    assert!(folder.read(ranges).await == content(&sparse(&bytes)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn exactly_the_requested_ranges_arrive(
        bytes in proptest::collection::vec((0..SIZE, 0u8..4), 0..60),
        cuts in proptest::collection::btree_set(0..SIZE + BLOCK, 0..20),
        chunk in 1usize..2000,
    ) {
        let cuts: Vec<u64> = cuts.into_iter().collect();
        let ranges: Vec<_> = cuts.as_chunks::<2>().0.iter().map(|&[start, end]| start..end).collect();
        round_trip(bytes, &ranges, Limits { chunk, inline: chunk / 2 });
    }
}

#[tokio::test]
async fn holes_cost_no_request_and_a_small_file_is_one_object() {
    let folder = Folder::new().await;
    assert_eq!(folder.write(&[], SMALL).len(), 1);
    assert_eq!(folder.write(&SAMPLE, Limits::ON_DEMAND).len(), 1);

    let stored = StoredFile::open(&folder.objects, UPLOAD).await.unwrap();
    assert_eq!(
        stored
            .runs(&[2 * BLOCK..7 * BLOCK, 8 * BLOCK..20 * BLOCK])
            .len(),
        0
    );
    assert_eq!(stored.runs(&[0..1, 2..SIZE]).len(), 1);
    assert_eq!(stored.runs(&[0..1, SIZE - 1..SIZE]).len(), 2);
}

/// Released agents have written such objects, so these files must never change.
#[tokio::test]
async fn the_first_format_stays_readable() {
    for sample in ["chunks", "inline"] {
        let folder = Folder::new().await;
        let golden = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("src/transfer/stored/golden")
            .join(sample);
        for object in fs::read_dir(golden).unwrap().flatten() {
            fs::copy(object.path(), folder.upload_path().join(object.file_name())).unwrap();
        }
        assert!(
            folder.read(slice::from_ref(&(0..SIZE))).await == content(&sparse(&SAMPLE)),
            "{sample}"
        );
    }
}

#[tokio::test]
async fn every_changed_byte_and_every_missing_object_is_found() {
    let folder = Folder::new().await;
    assert_eq!(folder.write(&SAMPLE, SMALL).len(), 3);

    for path in ["index", "0", "1"].map(|name| folder.upload_path().join(name)) {
        let intact = fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        for (offset, byte) in (0..).zip(&intact) {
            file.write_all_at(&[byte ^ 1], offset).unwrap();
            assert!(folder.check(Depth::Content).await.unwrap_err().is_damage());
            file.write_all_at(&[*byte], offset).unwrap();
        }

        file.set_len(intact.len() as u64 - 1).unwrap();
        assert!(folder.check(Depth::Sizes).await.unwrap_err().is_damage());
        fs::remove_file(&path).unwrap();
        assert!(folder.check(Depth::Sizes).await.unwrap_err().is_damage());

        fs::write(&path, intact).unwrap();
        folder.check(Depth::Content).await.unwrap();
    }
}

#[tokio::test]
async fn neither_a_newer_format_nor_an_absent_folder_is_damage() {
    let folder = Folder::new().await;
    folder.objects.put(&index_name(UPLOAD), &[2]).await.unwrap();
    assert!(matches!(
        folder.check(Depth::Sizes).await,
        Err(StoredError::Version { version: 2, .. })
    ));

    fs::remove_dir_all(folder.path("")).unwrap();
    assert!(matches!(
        folder.check(Depth::Sizes).await,
        Err(StoredError::Bucket(BucketError::Unclaimed))
    ));
}
