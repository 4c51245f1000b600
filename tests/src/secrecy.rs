//! Searches files and the list of processes for a secret.

use std::{fs, path::Path, process::Command};

use crate::{cluster::TIMEOUT, processes, wait_for};

/// Returns the files in `folder` and its subfolders that contain `secret`. The secret must not contain a line break.
pub fn files_with(folder: &Path, secret: &str) -> anyhow::Result<Vec<String>> {
    // `grep` is fast enough for a cluster's folder, which holds gigabytes of guests' memory and disks. It reads the
    // secret from a file, because the secret must not appear in any command line.
    let pattern = tempfile::NamedTempFile::new()?;
    fs::write(pattern.path(), secret)?;
    wait_for("a complete search of all files", TIMEOUT, || {
        let grep = Command::new("grep")
            .args(["--recursive", "--files-with-matches", "--text"])
            // This mount cannot be listed. It shows files of the other folders.
            .arg("--exclude-dir=arriving")
            .args(["--fixed-strings", "--devices=skip", "--file"])
            .args([pattern.path(), folder])
            .env("LC_ALL", "C")
            .output()?;
        let out = String::from_utf8_lossy(&grep.stdout);
        let found: Vec<String> = out.lines().map(str::to_owned).collect();
        // Exit code 1 means that no file matches. `grep` also fails if a file disappears during the search, which is
        // then repeated.
        Ok((grep.status.code() == Some(1) || !found.is_empty()).then_some(found))
    })
}

/// Returns the `/proc` files of processes that have `secret` in their arguments or their environment.
pub fn processes_with(secret: &str) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for file in ["cmdline", "environ"] {
        for (pid, bytes) in processes::all(file)? {
            if holds(&bytes, secret.as_bytes()) {
                found.push(format!("/proc/{pid}/{file}"));
            }
        }
    }
    Ok(found)
}

fn holds(bytes: &[u8], secret: &[u8]) -> bool {
    bytes.windows(secret.len()).any(|window| window == secret)
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    const SECRET: &str = "an-unlikely-word-5b1f";

    #[test]
    fn finds_a_secret_in_files() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("deep")).unwrap();
        fs::write(folder.path().join("other"), "nothing").unwrap();
        assert_eq!(files_with(folder.path(), SECRET).unwrap(), [""; 0]);
        let file = folder.path().join("deep/file");
        fs::write(
            &file,
            [b"\0\xff\n".as_slice(), SECRET.as_bytes(), b"\0"].concat(),
        )
        .unwrap();
        let found = files_with(folder.path(), SECRET).unwrap();
        assert_eq!(found, [file.display().to_string()]);
    }

    #[test]
    fn finds_a_secret_in_the_list_of_processes() {
        assert_eq!(processes_with(SECRET).unwrap(), [""; 0]);
        // Both shells wait for a line of input.
        let mut shells = [Command::new("sh"), Command::new("sh")];
        for shell in &mut shells {
            shell.args(["-c", "read -r line"]).stdin(Stdio::piped());
        }
        shells[0].env("WORD", SECRET);
        shells[1].arg(SECRET);
        let named = shells.map(|mut shell| shell.spawn().unwrap());
        let pids = named.each_ref().map(|child| format!("/{}/", child.id()));
        // A new program's arguments may not be visible yet when `spawn` returns.
        let found = wait_for("both to be found", TIMEOUT, || {
            let found = processes_with(SECRET)?;
            let has = |pid: &String| found.iter().any(|place| place.contains(pid));
            Ok(pids.iter().all(has).then_some(()))
        });
        for mut child in named {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        found.unwrap();
    }
}
