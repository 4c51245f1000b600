//! Sends any frames to the server of a real folder, as a writer and as a reader in turn. The server must answer each,
//! leave the folder's neighbours alone, and account for all that it stores.
//!
//! Ids of files are random, so an id in the input selects one of those that the server has named.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use bytes::BytesMut;
use guest::volume::{Create, FileId, Hello, Link, Operation, ROOT, Rename, Request, frame};
use prost::Message as _;
use volume::{
    Connection, Volume,
    control::{Backing, Identity, Incarnation, Limits, Settings},
};

const LIMIT: u64 = 256 << 10;

pub fn run(bytes: &[u8]) {
    if let Err(error) = serve(bytes) {
        panic!("cannot use the volume's folder: {error}");
    }
}

fn serve(bytes: &[u8]) -> io::Result<()> {
    // In memory, because requests sync.
    let scratch = tempfile::tempdir_in("/dev/shm")?;
    let folder = scratch.path().join("volume");
    fs::create_dir(&folder)?;
    let limits = Limits {
        size: Some(LIMIT),
        reserve: 0,
    };
    let settings = Settings {
        folder,
        backing: Backing::Local,
        user: 0,
        limits,
    };
    let volume = Volume::unconfined(&settings)?;
    let vm = Identity::Vm(Incarnation {
        vm: "vm".into(),
        number: 1,
    });
    let mut writer = Connection::start(&volume, &vm, false, Hello::default())?;
    let mut reader = Connection::start(&volume, &Identity::Api, true, Hello::default())?;
    let neighbours = fs::read_dir(&settings.folder)?.count();

    let mut known = vec![ROOT, 0];
    let mut input = BytesMut::from(bytes);
    while let Ok(Some((mut request, data))) = frame::take::<Request>(&mut input) {
        adapt(&mut request, &known);
        for connection in [&mut writer, &mut reader] {
            let response = connection.answer(&request, &data);
            assert_eq!(response.reply.id, request.id);
            assert!(
                response.reply.encoded_len() <= frame::MAX_MESSAGE
                    && response.data.len() <= frame::MAX_DATA
            );
            known.extend(
                response
                    .reply
                    .attributes
                    .map(|file| file.id)
                    .filter(|id| !known.contains(id)),
            );
        }
    }

    assert_eq!(fs::read_dir(&settings.folder)?.count(), neighbours);
    check_files(&settings.folder.join("files"))?;
    let used = volume.used()?;
    volume.recount()?;
    assert_eq!(volume.used()?, used);
    assert!(used <= LIMIT);
    Ok(())
}

fn adapt(request: &mut Request, known: &[FileId]) {
    let select = |id: &mut FileId| *id = known[*id as usize % known.len()];
    select(&mut request.file);
    shorten_reach(&mut request.path);
    match &mut request.operation {
        Some(Operation::Lookup(name) | Operation::Unlink(name) | Operation::RemoveFolder(name)) => {
            shorten_reach(name)
        }
        Some(Operation::Create(Create { name, target, .. })) => {
            [name, target].into_iter().for_each(shorten_reach)
        }
        Some(Operation::Link(Link { name, source })) => {
            select(source);
            shorten_reach(name);
        }
        Some(Operation::Rename(Rename {
            name,
            new_folder,
            new_name,
            ..
        })) => {
            select(new_folder);
            [name, new_name].into_iter().for_each(shorten_reach);
        }
        _ => {}
    }
}

/// This process is not confined. So that a defect cannot harm the host, a path leads up by at most one folder.
fn shorten_reach(path: &mut Vec<u8>) {
    if path.starts_with(b"/") || path.windows(2).filter(|pair| pair == b"..").count() > 1 {
        *path = b"../outside".to_vec();
    }
}

/// Checks that the host sees no set-id bits and no special files.
fn check_files(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let metadata = entry?.metadata()?;
        assert_eq!(metadata.mode() & 0o6000, 0);
        assert!(metadata.is_file() || metadata.is_dir() || metadata.is_symlink());
    }
    Ok(())
}
