//! The commands of an agent, and transfers.

use std::{fs, io, net::Shutdown, os::unix::net, sync::Arc, thread};

use guest::volume::*;
use proptest::{collection::vec, prelude::*};
use rustix::io::Errno;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

use super::support::*;
use crate::{
    client::{CallError, Client},
    control::{self, Command, Identity},
    server::commands::Server,
    transfer::{export::Export, import::import},
    volume::Volume,
};

fn start(site: &Site) -> Arc<Server> {
    Arc::new(Server::new(site.serve()).unwrap())
}

async fn command(server: &Arc<Server>, command: Command) -> io::Result<UnixStream> {
    let (near, far) = net::UnixStream::pair()?;
    let server = Arc::clone(server);
    thread::spawn(move || server.serve(&Arc::new(far)));

    near.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(near)?;
    control::call(&mut stream, &command).await?;
    Ok(stream)
}

async fn connect(server: &Arc<Server>, name: &str) -> io::Result<Client> {
    let connect = Command::Connect {
        identity: Identity::Vm(vm(name)),
        read_only: false,
    };
    Ok(Client::start(command(server, connect).await?)
        .await
        .unwrap())
}

async fn is_cut_off(client: &Client) -> bool {
    matches!(
        client.call(ROOT, Operation::GetAttributes(()), &[]).await,
        Err(CallError::Broken(_))
    )
}

#[tokio::test]
async fn a_connection_ends_with_the_next_one_with_its_session_and_with_the_server() {
    let site = Site::local();
    let server = start(&site);
    let other = connect(&server, "b").await.unwrap();
    let first = connect(&server, "a").await.unwrap();
    let second = connect(&server, "a").await.unwrap();
    assert!(is_cut_off(&first).await);
    assert!(!is_cut_off(&second).await);

    command(&server, Command::EndSessions(vec![vm("a")]))
        .await
        .unwrap();
    assert!(is_cut_off(&second).await);
    assert!(!is_cut_off(&other).await);

    command(&server, Command::Stop).await.unwrap();
    assert!(is_cut_off(&other).await);
}

#[tokio::test]
async fn after_a_broken_transfer_neither_side_serves_until_the_source_is_thawed() {
    let [source, target] = [Site::local(), Site::local()];
    let server = start(&source);
    let client = connect(&server, "a").await.unwrap();

    let mut bytes = Vec::new();
    command(&server, Command::Export)
        .await
        .unwrap()
        .read_to_end(&mut bytes)
        .await
        .unwrap();
    let mut stream = command(&start(&target), Command::Import).await.unwrap();
    stream.write_all(&bytes[..bytes.len() - 1]).await.unwrap();
    stream.shutdown().await.unwrap();
    control::answer(&mut stream).await.unwrap_err();

    assert!(is_cut_off(&client).await);
    for site in [&source, &target] {
        assert_eq!(
            connect(&start(site), "a").await.unwrap_err().kind(),
            io::ErrorKind::ResourceBusy
        );
    }
    command(&server, Command::Thaw).await.unwrap();
    connect(&server, "a").await.unwrap();
}

/// Moves a volume. `meanwhile` runs after the content has been sent.
fn transfer(source: &Volume, meanwhile: impl FnOnce()) -> Site {
    let target = Site::local();
    let (sender, receiver) = net::UnixStream::pair().unwrap();
    let volume = target.serve();
    let importer = thread::spawn(move || import(&volume, &receiver));

    let mut export = Export::begin(source, &sender).unwrap();
    meanwhile();
    export.send_rest().unwrap();
    export.end().unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    importer.join().unwrap().unwrap();
    target
}

#[test]
fn a_volume_that_moves_twice_keeps_everything() {
    let source = Site::local();
    let volume = source.serve();
    let mut guest = Guest::new(&volume, "a");
    let folder = guest
        .create(ROOT, "folder", libc::S_IFDIR | 0o2500)
        .unwrap();
    let fifo = guest
        .create(folder, "fifo", libc::S_IFIFO | 0o4600)
        .unwrap();
    let link = guest.symlink("link", "target");
    let [sparse, busy, deleted] =
        ["sparse", "busy", "deleted"].map(|name| guest.create(folder, name, FILE).unwrap());
    guest.write(sparse, Some(LIMIT / 2), b"end").unwrap();
    guest.link(ROOT, "hard", sparse).unwrap();
    guest.lock(sparse, whole(LockKind::Exclusive)).unwrap();
    guest.open(deleted);
    guest.write(busy, None, b"old").unwrap();
    let epoch = guest.0.epoch();

    let between = transfer(&volume, move || {
        guest.write(busy, Some(0), b"new").unwrap();
        guest.unlink(folder, "deleted").unwrap();
    });
    let target = transfer(&between.serve(), || ());

    let moved = target.serve();
    let mut before = Guest::new(&volume, "a");
    let mut after = Guest::new(&moved, "a");
    for file in [ROOT, folder, fifo, link, sparse, busy, deleted] {
        let actual = after.stat(file).unwrap();
        let Attributes {
            atime,
            ctime,
            is_settled,
            ..
        } = actual;
        assert_eq!(
            actual,
            Attributes {
                atime,
                ctime,
                is_settled,
                ..before.stat(file).unwrap()
            }
        );
    }
    assert_eq!(after.read(busy).unwrap(), b"new");
    assert!(
        fs::read(target.files.join("hard"))
            .unwrap()
            .ends_with(b"\0end")
    );
    assert_eq!(
        after.send(link, Operation::ReadLink(()), &[]).unwrap().data,
        b"target"
    );
    assert_eq!(after.0.epoch(), epoch);
    assert_eq!(
        Guest::new(&moved, "b").lock(sparse, whole(LockKind::Shared)),
        Err(Errno::AGAIN)
    );
    assert_eq!(moved.used().unwrap(), volume.used().unwrap());
}

proptest! {
    // Each case syncs a file system, so it has many files.
    #![proptest_config(ProptestConfig::with_cases(1))]

    #[test]
    fn changes_during_a_transfer_arrive(changes in vec((0..32usize, 0..4u8, 0..300_000u64, 1..70_000u64), 128)) {
        let source = Site::local();
        let volume = source.serve();
        let mut guest = Guest::new(&volume, "a");
        let files: Vec<_> = (0..32).map(|name| guest.create(ROOT, &name.to_string(), FILE).unwrap()).collect();
        for file in &files {
            guest.write(*file, None, &vec![1; 200_000]).unwrap();
        }

        let mode = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
        let target = transfer(&volume, || {
            for (file, kind, offset, length) in changes {
                let result = match kind {
                    0 => guest.truncate(files[file], offset),
                    1 => guest.call(files[file], Operation::Allocate(Allocate { offset, length, mode })).map(drop),
                    _ => guest.write(files[file], Some(offset), &vec![kind; length as usize]),
                };
                result.unwrap();
            }
        });

        let moved = target.serve();
        for file in files {
            prop_assert!(Guest::new(&moved, "a").read(file).unwrap() == guest.read(file).unwrap());
        }
    }
}
