//! `fpguest fork`, `checkpoint`, `exit`, `wait`, `get`, `identity`, `watch` and `up`: requests to the guest's
//! agent for shell scripts. The agent serves them on its socket, see [`agent::local`].

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    path::Path,
    time::{Duration, Instant},
};

use base64::Engine as _;
use fp_guest::{
    channel::{message::EncryptedSecret, secret::OneTimeKey},
    ports,
};
use serde_json::Value;

use crate::{
    agent::{
        self,
        local::{Ask, SOCKET},
    },
    state_directory,
};

/// How long to wait for an agent that has not started yet.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts to reach the agent.
const PAUSE: Duration = Duration::from_millis(20);

/// Sends a request to the agent and prints the answers.
///
/// # Errors
/// Fails if the agent cannot be reached or refuses the request, or if a child that `wait` waits for
/// did not end with exit code 0.
pub fn run(ask: &Ask) -> io::Result<()> {
    if let Ask::Exit { .. } = ask {
        // The files are then safe even if the shutdown hangs.
        rustix::fs::sync();
    }

    if let Ask::Get { key, .. } = ask {
        return get(key);
    }

    let mut answers = send(ask)?;
    let mut failed = false;
    loop {
        let answer = next(&mut answers)?;
        match ask {
            Ask::Wait { .. } => {
                if answer["done"] == true {
                    break;
                }
                failed |= answer["code"] != 0;
                print(&format_end(&answer))?;
            }
            Ask::Checkpoint { .. } => break,
            Ask::Watch => print(&answer.to_string())?,
            Ask::Fork { .. } => {
                print(&format_fork(&answer))?;
                break;
            }
            Ask::Get { .. } | Ask::Identity | Ask::Exit { .. } => {
                print(&answer.to_string())?;
                break;
            }
        }
    }

    if failed {
        return Err(io::Error::other("not all children ended with exit code 0"));
    }
    Ok(())
}

/// Prints a setting or a secret. Only this process decrypts a secret, and it leaves no copy behind.
fn get(key: &str) -> io::Result<()> {
    let own_key = OneTimeKey::generate()?;
    let mut answer = next(&mut send(&Ask::Get {
        key: key.to_owned(),
        public_key: Some(own_key.public_key()),
    })?)?;
    let value = value(&answer)?;

    // `io::stdout` has a buffer that is never wiped.
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let Some(public_key) = serde_json::from_value(answer["public_key"].take())? else {
        return output.write_all(&value);
    };
    let secret = own_key.decrypt(&EncryptedSecret { public_key, value });
    output.write_all(&secret.ok_or(io::ErrorKind::InvalidData)?)
}

/// Waits until the host has sent this VM's identity. Returns immediately if the guest has no
/// channel to a host or does not run the agent.
///
/// # Errors
/// Fails if the identity does not arrive within [`TIMEOUT`].
pub fn wait_until_known() -> io::Result<()> {
    if !agent::is_wanted() || !ports::have_device(Path::new(ports::DRIVER))? {
        return Ok(());
    }
    let begun = Instant::now();
    loop {
        let known = send(&Ask::Identity).and_then(|mut answers| next(&mut answers));
        if known.is_ok() {
            return Ok(());
        }
        if begun.elapsed() > TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(PAUSE);
    }
}

fn send(ask: &Ask) -> io::Result<BufReader<UnixStream>> {
    let mut stream = connect()?;
    let line = serde_json::to_string(ask)?;
    stream.write_all(format!("{line}\n").as_bytes())?;
    Ok(BufReader::new(stream))
}

fn connect() -> io::Result<UnixStream> {
    let begun = Instant::now();
    loop {
        let socket = state_directory::file(SOCKET);
        match UnixStream::connect(&socket) {
            Err(error)
                if begun.elapsed() < TIMEOUT
                    && matches!(
                        error.kind(),
                        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                    ) =>
            {
                std::thread::sleep(PAUSE);
            }
            other => {
                return other.map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", socket.display()))
                });
            }
        }
    }
}

fn next(answers: &mut BufReader<UnixStream>) -> io::Result<Value> {
    let mut line = String::new();
    if answers.read_line(&mut line)? == 0 {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the agent closed the connection",
        ));
    }
    let answer: Value = serde_json::from_str(&line)?;
    match answer["error"].as_str() {
        Some(error) => Err(io::Error::other(error.to_owned())),
        None => Ok(answer),
    }
}

fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(format!("{text}\n").as_bytes())?;
    out.flush()
}

/// Formats the result of a fork like fork(2): in a child `0` and the child's index, in the parent
/// the names of the children.
fn format_fork(answer: &Value) -> String {
    if answer["role"] == "child" {
        return format!("0 {}", answer["index"]);
    }
    let children = answer["children"].as_array();
    let lines: Vec<String> = children.into_iter().flatten().map(format_child).collect();
    lines.join("\n")
}

fn format_child(child: &Value) -> String {
    let name = child["name"].as_str().unwrap_or_default();
    match child["error"].as_str().unwrap_or_default() {
        "" => name.to_owned(),
        error => format!("{name} {error}"),
    }
}

/// Formats the end of a child: its name and exit code, or the reason if it has no exit code.
fn format_end(answer: &Value) -> String {
    let name = match answer["name"].as_str().unwrap_or_default() {
        "" => answer["id"].as_str().unwrap_or_default(),
        name => name,
    };
    match answer["code"].as_i64() {
        Some(code) => format!("{name} {code}"),
        None => format!("{name} - {}", answer["how"].as_str().unwrap_or_default()),
    }
}

fn value(answer: &Value) -> io::Result<Vec<u8>> {
    if let Some(text) = answer["value"].as_str() {
        return Ok(text.as_bytes().to_vec());
    }
    let encoded = answer["base64"].as_str().unwrap_or_default();
    base64::engine::general_purpose::STANDARD
        .decode(encoded)
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_fork_prints_a_result_in_parent_and_child() {
        assert_eq!(format_fork(&json!({"role": "child", "index": 2})), "0 2");
        let parent = json!({"role": "parent", "children": [
            {"name": "a-1", "error": ""}, {"name": "a-2", "error": "no memory"},
        ]});
        assert_eq!(format_fork(&parent), "a-1\na-2 no memory");
    }

    #[test]
    fn the_end_of_a_child_is_printed_on_one_line() {
        assert_eq!(format_end(&json!({"name": "a-1", "code": 3})), "a-1 3");
        let crashed = json!({"name": "", "id": "01A", "code": null, "how": "it crashed"});
        assert_eq!(format_end(&crashed), "01A - it crashed");
    }

    #[test]
    fn values_are_printed_unchanged() {
        assert_eq!(value(&json!({"value": "x y"})).unwrap(), b"x y");
        assert_eq!(value(&json!({"base64": "AP8="})).unwrap(), [0, 255]);
    }
}
