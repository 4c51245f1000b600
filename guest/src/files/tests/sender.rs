//! What the sender announces and sends.

use super::*;

#[test]
fn folders_may_have_more_files_than_are_announced_in_advance() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    fs::create_dir(&from).unwrap();
    for number in 0..3 * AHEAD {
        fs::write(from.join(number.to_string()), number.to_string()).unwrap();
    }
    let outcome = copy(&from, folder.path(), "to", Limits::OF_HOSTS);
    outcome.sent.and(outcome.received).unwrap();
    assert_eq!(listed(&to), listed(&from));
}

#[test]
fn a_sender_announces_a_limited_number_of_entries_in_advance() {
    let folder = tempfile::tempdir().unwrap();
    for number in 0..1000 {
        fs::write(folder.path().join(format!("f{number:04}")), "x").unwrap();
    }
    let (mut sender, Mover { mut said, heard }) = sender();
    let source = From::Path(folder.path().to_owned());
    let sending = thread::spawn(move || {
        let meter = Meter::default();
        send(source, &mut sender, &meter).map(|()| meter.take_unchecked())
    });
    let mut offered = 0;
    let mut answered = 0;
    while let Some(said) = said.blocking_recv() {
        match said {
            SenderMessage::Piece(_) => offered += 1,
            SenderMessage::Content(_) => panic!("content without a request"),
            SenderMessage::End(_) => {
                heard
                    .blocking_send(Ok(Reply::Done(Done::default())))
                    .unwrap();
            }
        }
        // The root needs no answer, so one more entry can be announced.
        assert!(offered - answered <= AHEAD + 1);
        if offered - answered == AHEAD || offered == 1001 && answered < 1000 {
            let same = Wanted {
                same: true,
                ..Wanted::default()
            };
            heard
                .blocking_send(Ok(Reply::Wanted(same.clone())))
                .unwrap();
            answered += 1;
            while offered == 1001 && answered < 1000 {
                heard
                    .blocking_send(Ok(Reply::Wanted(same.clone())))
                    .unwrap();
                answered += 1;
            }
        }
    }
    assert_eq!(sending.join().unwrap().unwrap().len(), 1000);
    assert_eq!((offered, answered), (1001, 1000));
}

#[test]
fn a_shrunk_source_is_an_error_and_a_grown_one_is_cut() {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().join("f");
    for (length, fails) in [(CHUNK / 2, true), (9 * CHUNK, false)] {
        fs::write(&from, vec![1; 8 * CHUNK]).unwrap();
        let (mut sender, Mover { mut said, heard }) = sender();
        let source = From::Path(from.clone());
        let sending = thread::spawn(move || send(source, &mut sender, &Meter::default()));
        let Some(SenderMessage::Piece(piece)) = said.blocking_recv() else {
            panic!("no announcement");
        };
        assert_eq!(piece.bytes, Some(8 * CHUNK as u64));
        let file = fs::File::options().write(true).open(&from).unwrap();
        file.set_len(length as u64).unwrap();
        let answer = |reply| heard.blocking_send(Ok(reply)).unwrap();
        answer(Reply::Wanted(Wanted::default()));
        let mut bytes = 0;
        while let Some(SenderMessage::Content(content)) = said.blocking_recv() {
            bytes += content.bytes.len();
        }
        if !fails {
            answer(Reply::Done(Done::default()));
        }
        let outcome = sending.join().unwrap();
        if fails {
            assert!(outcome.unwrap_err().to_string().contains("became shorter"));
        } else {
            outcome.unwrap();
            assert_eq!(bytes, 8 * CHUNK);
        }
    }
}

#[test]
fn sockets_and_links_out_of_the_tree_are_left_out_and_counted() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    fs::create_dir(&from).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(from.join("socket")).unwrap();
    fs::write(from.join("file"), "x").unwrap();
    fs::write(from.join(".f.fpcp-part"), "of another copy").unwrap();
    fs::set_permissions(from.join("file"), fs::Permissions::from_mode(0o6755)).unwrap();
    for (name, target) in [("in", "file"), ("out", "../x"), ("root", "/etc/passwd")] {
        symlink(target, from.join(name)).unwrap();
    }
    let outcome = copy(&from, &to, "from", Limits::OF_GUESTS);
    outcome.received.unwrap();
    assert_eq!(
        (
            get(&outcome.meter.left_out),
            get(&outcome.meter.links_left_out)
        ),
        (1, 2)
    );
    let there: Vec<_> = listed(&to).into_keys().collect();
    assert_eq!(there, ["", "file", "in"].map(PathBuf::from));
    let mode = fs::metadata(to.join("file")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o755);
}

#[test]
fn the_paths_of_left_out_entries_are_reported() {
    let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fs::create_dir(source.path().join("a")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(source.path().join("a/socket")).unwrap();
    symlink("/etc/passwd", source.path().join("out")).unwrap();
    let outcome = copy(source.path(), target.path(), "t", Limits::OF_GUESTS);
    outcome.received.unwrap();
    let named = outcome.meter.left_out_paths.lock().unwrap().clone();
    assert_eq!(named, [b"out".to_vec(), b"a/socket".to_vec()]);
}
