//! Tests of the runner with real processes.

use std::{
    fs,
    os::unix::{fs::PermissionsExt as _, process::ExitStatusExt as _},
    time::Duration,
};

use fp_guest::channel::message::{Exec, Size};
use tokio::io::AsyncWriteExt as _;

use super::{
    Exit, Program,
    start::{StartError, start_blocking},
};

fn start(request: &Exec) -> Result<Program, StartError> {
    start_blocking(request, false)
}

fn request(words: &[&str]) -> Exec {
    Exec {
        argv: words.iter().copied().map(Vec::from).collect(),
        cwd: "/".into(),
        input: true,
        ..Exec::default()
    }
}

fn shell(script: &str, terminal: Option<Size>) -> Program {
    start(&Exec {
        terminal,
        ..request(&["sh", "-c", script])
    })
    .unwrap()
}

async fn read_output(program: &mut Program) -> Vec<u8> {
    let pipe = program.outputs[0].as_mut().unwrap();
    let mut output = Vec::new();
    while let Some(bytes) = pipe.read().await {
        output.extend(bytes);
    }
    output
}

/// Starts a program with a child that copies the input to the output.
async fn with_child() -> Program {
    let mut program = shell("exec 3<&0; cat <&3 & echo >&2; wait", None);
    program.outputs[1].as_mut().unwrap().read().await.unwrap();
    assert!(matches!(
        program.process.wait(Duration::ZERO).await,
        Exit::TimedOut
    ));
    program
}

#[tokio::test]
async fn a_terminal_has_its_size_and_both_outputs() {
    let mut program = shell(
        "stty size >&2; exit 3",
        Some(Size {
            rows: 5,
            columns: 7,
        }),
    );
    assert_eq!(read_output(&mut program).await, b"5 7\r\n");
    let exit = program.process.wait(Duration::MAX).await;
    assert!(matches!(exit, Exit::Status(status) if status.code() == Some(3)));
}

#[tokio::test]
async fn children_end_with_the_group() {
    let mut program = with_child().await;
    program.process.terminate_group().await;

    assert_eq!(read_output(&mut program).await, b"");
    let exit = program.process.wait(Duration::MAX).await;
    assert!(matches!(exit, Exit::Status(status) if status.signal().is_some()));
}

#[tokio::test]
async fn children_outlive_a_killed_process() {
    let mut program = with_child().await;
    program.process.kill().await;

    program.input.take().unwrap().write_all(b"a").await.unwrap();
    assert_eq!(read_output(&mut program).await, b"a");
}

#[tokio::test]
async fn a_script_with_many_arguments_is_found_in_the_requested_path() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path().to_str().unwrap();
    // A file that this process had open could be busy in the child of another test.
    let mut writer = shell(
        &format!("cd {home}; mkdir a; echo 'echo $# $A' | tee count >a/count"),
        None,
    );
    writer.process.wait(Duration::MAX).await;
    let mut request = request(&["count"; 20_001]);
    request.cwd = home.into();
    request.env = ["A=1", "PATH=/missing:a::/bin", "A=2"]
        .map(Vec::from)
        .into();

    let refusal = start(&request).err().unwrap().to_string();
    assert!(refusal.contains("Permission denied"), "{refusal}");

    fs::set_permissions(
        folder.path().join("count"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();
    assert_eq!(
        read_output(&mut start(&request).unwrap()).await,
        b"20000 2\n"
    );
}

#[tokio::test]
async fn a_failed_start_leaves_no_process() {
    let without_folder = Exec {
        cwd: "/missing".into(),
        ..request(&["true"])
    };
    for (request, reason) in [
        (request(&["no-such-program"]), "does not exist"),
        (request(&[""]), "does not exist"),
        (without_folder, "does not exist"),
        (request(&["true", "a\0b"]), "zero byte"),
    ] {
        let refusal = start(&request).err().unwrap().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }

    let ours = libc::WNOHANG | libc::__WNOTHREAD;
    let waited = rustix::process::wait(rustix::process::WaitOptions::from_bits_retain(ours as u32));
    assert_eq!(waited.err(), Some(rustix::io::Errno::CHILD));
}

#[tokio::test]
async fn a_program_does_not_ignore_broken_pipes() {
    let exit = shell("kill -PIPE $$", None)
        .process
        .wait(Duration::MAX)
        .await;
    assert!(matches!(exit, Exit::Status(status) if status.signal() == Some(libc::SIGPIPE)));
}

#[tokio::test]
async fn the_end_is_noticed_without_a_pidfd() {
    let mut program = shell("read line; exit 4", None);
    let (status, ()) =
        tokio::join!(biased; program.process.reap_at_signal(), async { program.input = None });
    assert_eq!(status.unwrap().code(), Some(4));
}
