//! Tests of uploads, without an agent.

use std::{
    fs,
    path::{Path, PathBuf},
};

use async_compression::tokio::bufread::{BzEncoder, GzipEncoder, XzEncoder, ZstdEncoder};
use futures::StreamExt as _;
use proto::v1::ImageFileKind;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::{source::CHUNK, *};

fn write(folder: &Path, name: &str, content: &[u8]) -> PathBuf {
    let path = folder.join(name);
    fs::write(&path, content).unwrap();
    path
}

/// Returns all parts of an upload after the header, and the number of bytes that were read from the files.
async fn parts(files: Vec<LocalFile>) -> (Vec<Part>, u64) {
    let mut upload = Upload::new(ImportImageHeader::default(), files);
    let parts: Vec<_> = upload.stream().map(|one| one.part.unwrap()).collect().await;
    assert_eq!(parts[0], Part::Header(ImportImageHeader::default()));
    (parts[1..].to_vec(), upload.sent().load(Ordering::Relaxed))
}

/// Returns the content of a file whose parts are given.
fn content(parts: &[Part]) -> Vec<u8> {
    let mut content = Vec::new();
    for part in parts {
        match part {
            Part::Chunk(chunk) if chunk.len() <= CHUNK => content.extend_from_slice(chunk),
            Part::Zeros(count) => content.resize(content.len() + *count as usize, 0),
            other => panic!("{other:?}"),
        }
    }
    content
}

#[tokio::test]
async fn paths_without_a_regular_file_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let empty = write(folder.path(), "empty", b"");
    let cases = [
        (
            folder.path().join("missing"),
            "cannot be read: No such file",
        ),
        (folder.path().to_owned(), "is no file but a directory"),
        (PathBuf::from("/dev/null"), "is no file but something else"),
        (empty, "is empty"),
    ];
    for (path, expected) in cases {
        let checked = LocalFile::check(ImageFileKind::Disk, &path).await;
        let line = checked.unwrap_err().line();
        assert!(
            line.starts_with("fpagent: the disk ") && line.contains(expected),
            "{line}"
        );
    }
}

#[tokio::test]
async fn files_are_sent_one_after_the_other() {
    let folder = tempfile::tempdir().unwrap();
    let (kernel, initrd) = (vec![7; 2 * CHUNK + 5], vec![0; 10]);
    let mut files = Vec::new();
    for (kind, name, content) in [
        (ImageFileKind::Kernel, "kernel", &kernel),
        (ImageFileKind::Initrd, "initrd", &initrd),
    ] {
        let path = write(folder.path(), name, content);
        files.push(LocalFile::check(kind, &path).await.unwrap());
    }
    let (parts, read) = parts(files).await;
    assert_eq!(parts[0], Part::BeginFile(ImageFileKind::Kernel.into()));
    assert_eq!(content(&parts[1..4]), kernel);
    assert_eq!(parts[4], Part::BeginFile(ImageFileKind::Initrd.into()));
    assert_eq!(parts[5..], [Part::Chunk(initrd.into())]);
    assert_eq!(read, kernel.len() as u64 + 10);
}

#[tokio::test]
async fn disks_are_decompressed_and_their_zeros_counted() {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = vec![0; 5 * CHUNK + 7];
    disk[510..512].copy_from_slice(b"\x55\xaa");
    disk[3 * CHUNK + 1] = 1;
    let packed = async |mut encoder: Box<dyn AsyncRead + Unpin>| {
        let mut packed = Vec::new();
        encoder.read_to_end(&mut packed).await.unwrap();
        packed
    };
    let files = [
        disk.clone(),
        packed(Box::new(GzipEncoder::new(&disk[..]))).await,
        packed(Box::new(XzEncoder::new(&disk[..]))).await,
        packed(Box::new(ZstdEncoder::new(&disk[..]))).await,
        packed(Box::new(BzEncoder::new(&disk[..]))).await,
    ];
    for (at, file) in files.iter().enumerate() {
        let path = write(folder.path(), "disk", file);
        let checked = LocalFile::check(ImageFileKind::Disk, &path).await.unwrap();
        let (parts, read) = parts(vec![checked]).await;
        assert!(content(&parts[1..]) == disk, "file {at} changed");
        let chunks = parts.iter().filter(|part| matches!(part, Part::Chunk(_)));
        assert_eq!(chunks.count(), 2, "file {at}");
        assert_eq!(read, file.len() as u64, "file {at}");

        // Half a file is refused at once, or fails while it is sent.
        let path = write(folder.path(), "half", &file[..file.len() / 2]);
        if let Ok(half) = LocalFile::check(ImageFileKind::Disk, &path).await
            && at > 0
        {
            let mut upload = Upload::new(ImportImageHeader::default(), vec![half]);
            let mut stream = std::pin::pin!(upload.stream());
            let failure = loop {
                tokio::select! {
                    part = stream.next() => assert!(part.is_some(), "file {at} looks complete"),
                    failure = upload.failure() => break failure.line(),
                }
            };
            assert!(failure.contains("cannot be decompressed"), "{failure}");
        }
    }
}

#[tokio::test]
async fn a_file_that_shrinks_never_looks_whole() {
    let folder = tempfile::tempdir().unwrap();
    let path = write(folder.path(), "d", &[1; 100]);
    let file = LocalFile::check(ImageFileKind::Initrd, &path).await;
    let file = file.unwrap();
    fs::write(&path, [1; 10]).unwrap();
    let mut upload = Upload::new(ImportImageHeader::default(), vec![file]);
    let mut stream = std::pin::pin!(upload.stream());
    let failure = loop {
        tokio::select! {
            part = stream.next() => assert!(part.is_some(), "the stream ended"),
            failure = upload.failure() => break failure,
        }
    };
    assert!(
        failure.line().contains("became shorter"),
        "{}",
        failure.line()
    );
}
