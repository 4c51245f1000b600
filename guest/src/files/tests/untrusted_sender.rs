//! A receiver whose sender violates the protocol. A guest may run such a sender.

use super::*;

/// A receiver for messages that a test makes up.
struct TestReceiver {
    folder: tempfile::TempDir,
    heard: mpsc::Sender<Result<SenderMessage, Broken>>,
    said: mpsc::Receiver<Reply>,
    work: thread::JoinHandle<Result<(), CopyError>>,
}

impl TestReceiver {
    fn new(limits: Limits) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("outside")).unwrap();
        let to = To::Path {
            path: folder.path().join("tree"),
            name: Vec::new(),
        };
        let (mut ends, Mover { said, heard }) = receiver();
        let work = thread::spawn(move || receive(to, limits, &mut ends, &Meter::default()));
        Self {
            folder,
            heard,
            said,
            work,
        }
    }

    /// Sends `pieces` until the receiver ends. Returns the receiver's result. Checks that nothing
    /// was written outside of the tree.
    fn receive_all(
        self,
        pieces: impl IntoIterator<Item = SenderMessage>,
    ) -> (Result<(), CopyError>, tempfile::TempDir) {
        let Self {
            folder,
            heard,
            mut said,
            work,
        } = self;
        let answers = thread::spawn(move || while said.blocking_recv().is_some() {});
        for piece in pieces {
            if heard.blocking_send(Ok(piece)).is_err() {
                break;
            }
        }
        drop(heard);
        let outcome = work.join().unwrap();
        answers.join().unwrap();
        let outside = fs::read_dir(folder.path().join("outside")).unwrap();
        assert_eq!(outside.count(), 0);
        let beside = fs::read_dir(folder.path()).unwrap();
        assert!(
            beside.count() <= 2,
            "something was written next to the tree"
        );
        (outcome, folder)
    }
}

fn piece(path: &[&str], kind: PieceKind) -> Piece {
    Piece {
        path: path.iter().map(|part| part.as_bytes().to_vec()).collect(),
        kind: kind.into(),
        mode: 0o755,
        ..Piece::default()
    }
}

fn folder(path: &[&str]) -> SenderMessage {
    SenderMessage::Piece(piece(path, PieceKind::Folder))
}

fn file(path: &[&str], bytes: u64) -> SenderMessage {
    SenderMessage::Piece(Piece {
        bytes: Some(bytes),
        ..piece(path, PieceKind::File)
    })
}

fn link(path: &[&str], target: &str) -> SenderMessage {
    SenderMessage::Piece(Piece {
        target: target.into(),
        ..piece(path, PieceKind::Link)
    })
}

fn content(offset: u64, bytes: &'static [u8], last: bool) -> SenderMessage {
    SenderMessage::Content(Content {
        offset,
        bytes: bytes.into(),
        last,
        gone: false,
    })
}

fn end() -> SenderMessage {
    SenderMessage::End(TreeEnd::default())
}

#[test]
fn invalid_trees_are_refused_and_write_nothing_outside() {
    let cases: Vec<(&str, Vec<SenderMessage>)> = vec![
        ("not a valid name", vec![folder(&[]), file(&[".."], 0)]),
        (
            "not a valid name",
            vec![folder(&[]), folder(&[".."]), file(&["..", "x"], 0)],
        ),
        (
            "not a valid name",
            vec![folder(&[]), file(&["../outside/x"], 0)],
        ),
        ("not a valid name", vec![folder(&[]), file(&["/etc/x"], 0)]),
        ("not a valid name", vec![folder(&[]), file(&[""], 0)]),
        ("root is a link", vec![link(&[], "outside")]),
        ("two roots", vec![folder(&[]), folder(&[])]),
        ("before its directory", vec![file(&["x"], 0)]),
        (
            "before its directory",
            vec![folder(&[]), file(&["a", "x"], 0)],
        ),
        ("before its directory", vec![file(&[], 0), file(&["x"], 0)]),
        (
            "before its directory",
            vec![
                folder(&[]),
                folder(&["a"]),
                folder(&["b"]),
                file(&["a", "x"], 0),
            ],
        ),
        (
            "before its directory",
            vec![folder(&[]), link(&["a"], "."), file(&["a", "x"], 0)],
        ),
        (
            "not a directory",
            vec![folder(&[]), link(&["a"], "."), folder(&["a"])],
        ),
        (
            "no file needs it",
            vec![folder(&[]), content(0, b"x", true)],
        ),
        ("longer than", vec![file(&[], 2), content(0, b"abc", true)]),
        ("shorter than", vec![file(&[], 2), content(0, b"a", true)]),
        (
            "at a wrong offset",
            vec![file(&[], 2), content(1, b"b", true)],
        ),
        (
            "out of order",
            vec![
                file(&[], 9),
                content(0, b"ab", false),
                content(1, b"c", false),
            ],
        ),
        (
            "is empty",
            vec![file(&[], 9), content(0, b"", false), content(0, b"", false)],
        ),
        (
            "before all content",
            vec![file(&[], 9), content(0, b"a", false), end()],
        ),
        ("has no entries", vec![end()]),
    ];
    for (words, pieces) in cases {
        let case = format!("{pieces:?}");
        let (outcome, folder) = TestReceiver::new(Limits::OF_GUESTS).receive_all(pieces);
        let error = outcome.expect_err(&case);
        assert!(error.to_string().contains(words), "{case}: {error}");
        // A protocol violation is not an interruption, so no partial file may be left.
        let parts = listed(folder.path()).into_keys();
        assert!(
            !parts
                .into_iter()
                .any(|path| path.to_string_lossy().contains("fpcp"))
        );
    }
}

#[test]
fn nothing_is_written_through_an_existing_link() {
    let prepared = TestReceiver::new(Limits::OF_GUESTS);
    let tree = prepared.folder.path().join("tree");
    fs::create_dir(&tree).unwrap();
    symlink("../outside", tree.join("a")).unwrap();
    // The destination and one partial file are links out of the tree. The other partial file is a
    // hard link to a file that must not change.
    symlink("../outside/x", tree.join(".f.fpcp-part")).unwrap();
    symlink("../outside/y", tree.join("f")).unwrap();
    fs::write(tree.join("other"), "untouched").unwrap();
    fs::hard_link(tree.join("other"), tree.join(".g.fpcp-part")).unwrap();
    let pieces = vec![
        folder(&[]),
        file(&["f"], 1),
        content(0, b"f", true),
        file(&["g"], 1),
        content(0, b"g", true),
        link(&["out"], "../outside"),
        link(&["up"], "x/../.."),
        folder(&["a"]),
    ];
    let (outcome, folder) = prepared.receive_all(pieces);
    assert!(outcome.unwrap_err().to_string().contains("not a directory"));
    let tree = folder.path().join("tree");
    assert_eq!(fs::read(tree.join("other")).unwrap(), b"untouched");
    for name in ["f", "g"] {
        let there = fs::symlink_metadata(tree.join(name)).unwrap();
        assert!(there.is_file() && there.len() == 1, "{name}");
    }
    assert!(!tree.join("out").is_symlink() && !tree.join("up").is_symlink());
}

#[test]
fn a_sender_cannot_exhaust_the_memory_of_a_receiver() {
    // Announce files, but never send their content.
    let files = (0..).map(|number: u64| file(&[&format!("f{number}")], 1));
    let offers = std::iter::once(folder(&[])).chain(files);
    let (outcome, _) = TestReceiver::new(Limits::OF_GUESTS).receive_all(offers);
    assert!(
        outcome
            .unwrap_err()
            .to_string()
            .contains("announced before their content")
    );
    // Announce folders behind a file without content.
    let folders = (0..).map(|number: u64| folder(&[&format!("d{number}")]));
    let offers = [folder(&[]), file(&["f"], 1)].into_iter().chain(folders);
    let (outcome, _) = TestReceiver::new(Limits::OF_GUESTS).receive_all(offers);
    assert!(
        outcome
            .unwrap_err()
            .to_string()
            .contains("announced before their content")
    );
    // Announce more entries than allowed.
    let limits = Limits {
        pieces: 1000,
        ..Limits::OF_GUESTS
    };
    let links = (0..).map(|_| link(&["l"], "x"));
    let (outcome, _) =
        TestReceiver::new(limits).receive_all(std::iter::once(folder(&[])).chain(links));
    assert!(
        outcome
            .unwrap_err()
            .to_string()
            .contains("the tree has too many entries")
    );
    // Announce a tree that is too deep.
    let mut path = Vec::new();
    let deeper = std::iter::repeat_with(move || {
        let said = folder(&path);
        path.push("d");
        said
    });
    let (outcome, _) = TestReceiver::new(Limits::OF_GUESTS).receive_all(deeper);
    assert!(outcome.unwrap_err().to_string().contains("deeper than"));
}

#[test]
fn a_file_larger_than_the_free_disk_space_is_refused() {
    let huge = SenderMessage::Piece(Piece {
        bytes: Some(1 << 60),
        ..piece(&[], PieceKind::File)
    });
    let (outcome, _) = TestReceiver::new(Limits::OF_GUESTS).receive_all([huge]);
    let refused = outcome.unwrap_err().to_string();
    assert!(refused.contains("no space is left"), "{refused}");
}
