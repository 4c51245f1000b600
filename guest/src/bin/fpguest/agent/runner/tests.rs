//! Tests of the runner with real processes.

use std::{os::unix::process::ExitStatusExt as _, time::Duration};

use fp_guest::channel::message::{Exec, Size};
use tokio::io::AsyncWriteExt as _;

use super::*;

fn shell(script: &str, terminal: Option<Size>) -> Program {
    let request = Exec {
        argv: ["sh", "-c", script].map(Vec::from).into(),
        cwd: "/".into(),
        input: true,
        terminal,
        ..Exec::default()
    };
    start(&request).unwrap()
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
