//! Runs the tests of the C library (`preload/tests/`), and tests the agent's side against libraries of each version.

use std::{os::unix::net::UnixListener, process::Command, thread};

use super::*;
use crate::{
    layout::Layout,
    names::{BaseName, VmName},
};

fn gcc() -> Command {
    let mut gcc = Command::new("gcc");
    gcc.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/preload"))
        .args(["-Wall", "-Wextra", "-Werror", "-I", env!("OUT_DIR")]);
    gcc
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?}: {}\n{stderr}",
        output.status
    );
}

/// Only in CI's set: the findings depend on the version of gcc.
#[test]
fn the_static_analyzer_finds_nothing() {
    // The library leaves the results of dup3(2) open on purpose. Its tests count descriptors instead.
    let options = ["-fanalyzer", "-Wno-analyzer-fd-leak", "-S", "-o", "-"];

    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/preload")).unwrap() {
        let source = entry.unwrap().path();
        if source.extension().is_some_and(|extension| extension == "c") {
            run(gcc().args(options).arg(source));
        }
    }
}

/// Compiles source files of the library with the tests of the first, and runs these under ASan and UBSan.
fn test_with_sanitizers(sources: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("test");

    // Older versions of ASan can collide with a program that is loaded at a random address.
    run(gcc()
        .args(["-fsanitize=address,undefined", "-fno-sanitize-recover=all"])
        .args(["-no-pie", "-g", "-pthread"])
        .args(sources)
        .args([&format!("tests/{}", sources[0]), "-o"])
        .arg(&program));
    run(Command::new(program).current_dir(&folder));
}

#[test]
fn the_library_maps_seals_and_frees_memory() {
    test_with_sanitizers(&[
        "guest_memory.c",
        "descriptors.c",
        "fork_server.c",
        "request.c",
        "threads.c",
        "hand_over.c",
        "huge_pages.c",
        "kvm_clocks.c",
        "kvm_first_run.c",
        "loans.c",
        "write_tracking.c",
    ]);
}

#[test]
fn the_library_tracks_writes() {
    test_with_sanitizers(&["write_tracking.c"]);
}

#[test]
fn the_library_opens_lent_files() {
    test_with_sanitizers(&["loans.c"]);
}

#[test]
fn the_library_restricts_and_logs_system_calls() {
    test_with_sanitizers(&["system_calls.c"]);
}

#[test]
fn a_zygote_makes_confined_copies() {
    test_with_sanitizers(&["zygote.c", "request.c", "confinement.c", "system_calls.c"]);
}

fn read_word(socket: &mut UnixStream) -> io::Result<u32> {
    let mut bytes = [0; 4];
    socket.read_exact(&mut bytes)?;
    Ok(u32::from_ne_bytes(bytes))
}

/// Answers like a library of `version` with two blocks, until a connection is empty. Returns the requests. The numbers
/// are literals, because they must not change with [`protocol`].
fn imitate(version: u32, listener: &UnixListener) -> Vec<Vec<u32>> {
    let mut requests = Vec::new();
    loop {
        let (mut agent, _) = listener.accept().unwrap();
        let Ok(operation) = read_word(&mut agent) else {
            return requests;
        };
        let extents = read_word(&mut agent).unwrap();
        let mut request = vec![operation];
        request.extend((0..4 * extents).map(|_| read_word(&mut agent).unwrap()));
        requests.push(request);

        let answer: &[u8] = match (operation, version) {
            (0 | 1, _) => &[0, 0, 0, 0, 1, 0, 0, 0, 5, 3],
            (2 | 3, _) | (4, 2..) => &[0; 8],
            (5, 3..) => &[0, 0, 0, 0, 0, 0, 0, 0, version as u8, 0, 0, 0],
            _ => &[22, 0, 0, 0, 0, 0, 0, 0],
        };
        agent.write_all(answer).unwrap();
    }
}

/// Runs `test` with a library of `version`. Returns each request as its operation and its extents.
fn with_version(version: u32, test: &dyn Fn(&Library)) -> Vec<Vec<u32>> {
    let folder = tempfile::tempdir().unwrap();
    let layout = Layout::create(folder.path(), None).unwrap();
    let dir = layout.vm(&VmName("vm".to_owned()));
    fs::create_dir_all(dir.path()).unwrap();
    let socket = dir.socket("memory").unwrap();
    let listener = UnixListener::bind(socket.path()).unwrap();
    let imitation = thread::spawn(move || imitate(version, &listener));

    test(&Library::new(dir, 4 << 20));

    drop(UnixStream::connect(socket.path()).unwrap());
    imitation.join().unwrap()
}

#[test]
fn the_oldest_library_gets_the_requests_that_it_knows() {
    let requests = with_version(7, &|library| {
        let status = library.status().unwrap();
        assert!(status.is_shared);
        assert_eq!(status.freed().first(), Some(&(0..1024)));
        assert_eq!(
            library.take_status().unwrap().newly_freed().first(),
            Some(&(512..1024))
        );

        let file = tempfile::tempfile().unwrap();
        library.seal(&file, &[1..3, 7..8]).unwrap();
        let map = MemoryMap::of_base(BaseName("base".to_owned()), 1024);
        library.map(&map, &[file]).unwrap();
    });
    let expected: [&[u32]; 4] = [
        &[0],
        &[1],
        &[3, 1, 2, u32::MAX, 0, 7, 1, u32::MAX, 0],
        &[2, 0, 1024, 0, 0],
    ];
    assert_eq!(requests, expected);
}

#[test]
fn each_version_is_recognized() {
    for version in 7..=VERSION + 1 {
        with_version(version, &|library| {
            assert_eq!(library.version().unwrap(), version);
        });
    }
}
