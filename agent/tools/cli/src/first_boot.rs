//! Reads the options for the first boot of a VM: SSH keys, a password, data for cloud-init, and the program of a
//! container image.

use std::{fs, path::Path};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use client::failure::Failure;
use proto::v1::{ContainerSettings, FirstBoot};
use sha_crypt::{PasswordHasher as _, ShaCrypt};

use crate::{
    args::guest::{SecretArg, SecretFrom},
    args::vm::FirstBootArgs,
    limited, secrets,
    text::{decode, decode_script},
};

/// Largest file, in bytes. The cluster's limit for all settings together is far lower.
const MAX_FILE: u64 = 1 << 20;

/// First lines by which cloud-init recognizes the kind of its data. It ignores a file with another one.
const BEGINNINGS: [&str; 9] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "#part-handler",
    "#upstart-job",
    "## template:",
    "Content-Type:",
    "MIME-Version:",
];

/// Reads the files that the options name. Returns `None` without any of the options.
///
/// # Errors
/// A refusal that names the file and the line if a file cannot be read or used.
pub fn read(args: &FirstBootArgs) -> Result<Option<FirstBoot>, Failure> {
    if *args == FirstBootArgs::default() {
        return Ok(None);
    }
    let mut first = FirstBoot {
        no_agent: args.no_agent,
        container: container_settings(args)?,
        ..FirstBoot::default()
    };
    for path in &args.ssh_keys {
        first.ssh_keys.extend(ssh_keys(path, &text(path)?)?);
    }
    if let Some(path) = &args.user_data {
        first.user_data = text(path)?;
        check_user_data(&first.user_data).map_err(|(line, problem)| wrong(path, line, &problem))?;
    }
    if let Some(from) = &args.password {
        first.password = password(from)?;
    }
    Ok(Some(first))
}

fn container_settings(args: &FirstBootArgs) -> Result<Option<ContainerSettings>, Failure> {
    let settings = ContainerSettings {
        env: args
            .env
            .iter()
            .map(|text| assignment(text))
            .collect::<Result<_, _>>()?,
        entrypoint: args.entrypoint.clone(),
        command: args.command.clone(),
    };
    Ok((settings != ContainerSettings::default()).then_some(settings))
}

/// Returns `NAME=VALUE` for an `--env`. A bare name takes its value from the environment.
fn assignment(text: &str) -> Result<String, Failure> {
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    let value = std::env::var(text)
        .map_err(|error| Failure::usage(format!("--env {text}: {error}"), "write NAME=VALUE"))?;
    Ok(format!("{text}={value}"))
}

fn text(path: &Path) -> Result<String, Failure> {
    let bytes = fs::File::open(path).and_then(|file| limited::read(file, MAX_FILE));
    let bytes = bytes.map_err(|error| unreadable(path, &error.to_string()))?;
    let text = decode_script(&bytes).and_then(crate::text::check_lines);
    text.map_err(|error| unreadable(path, &error.to_string()))
}

fn unreadable(path: &Path, problem: &str) -> Failure {
    Failure::refused(
        format!("{} cannot be read: {problem}", path.display()),
        "check the path",
    )
}

fn wrong(path: &Path, line: usize, problem: &str) -> Failure {
    Failure::refused(format!("{}, line {line}: {problem}", path.display()), "")
}

/// Returns the keys in a `.pub` or `authorized_keys` file.
fn ssh_keys(path: &Path, text: &str) -> Result<Vec<String>, Failure> {
    let mut keys = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.contains("PRIVATE KEY-----") {
            return Err(wrong(
                path,
                at + 1,
                "this is a private key; use the file whose name ends with .pub",
            ));
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if !is_ssh_key(line) {
            return Err(wrong(path, at + 1, "this is not a public SSH key"));
        }
        keys.push(line.to_owned());
    }
    if keys.is_empty() {
        Err(wrong(path, 1, "the file has no public SSH key"))
    } else {
        Ok(keys)
    }
}

/// Returns whether a line contains a key: its type, and data that repeats the type. Options may stand before it.
fn is_ssh_key(line: &str) -> bool {
    let words: Vec<&str> = line.split_whitespace().collect();
    words.windows(2).any(|pair| {
        let data = BASE64_STANDARD.decode(pair[1]).unwrap_or_default();
        let length = (pair[0].len() as u32).to_be_bytes();
        let named = data
            .strip_prefix(&length)
            .is_some_and(|rest| rest.starts_with(pair[0].as_bytes()));
        named && !pair[0].is_empty()
    })
}

/// Checks data for cloud-init. Returns the number of the wrong line, from 1, and what is wrong.
fn check_user_data(text: &str) -> Result<(), (usize, String)> {
    let first = text.lines().next().unwrap_or_default();
    if !BEGINNINGS
        .iter()
        .any(|beginning| first.starts_with(beginning))
    {
        let problem = "cloud-init ignores this file, because its first line does not say what it is; \
                       settings begin with #cloud-config, and a script with #!";
        return Err((1, problem.to_owned()));
    }
    if first.trim_end() != "#cloud-config" {
        return Ok(());
    }
    let settings: serde_norway::Value = serde_norway::from_str(text).map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        (line, error.to_string())
    })?;
    match settings {
        serde_norway::Value::Mapping(_) | serde_norway::Value::Null => Ok(()),
        _ => Err((2, "the settings must have the form KEY: VALUE".to_owned())),
    }
}

/// Reads a password and hashes it, so that no file of the cluster contains it.
fn password(from: &SecretFrom) -> Result<String, Failure> {
    const KEY: &str = "password";
    let read = secrets::read(&[SecretArg {
        key: KEY.to_owned(),
        from: from.clone(),
    }])?;
    let typed = decode(&read[KEY])
        .map_err(|error| Failure::refused(format!("the password cannot be read: {error}"), ""))?;
    // Editors end a file with a line break, which nobody can type into a password.
    let password = typed.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Failure::refused(
            "the password is empty",
            "write it into the file",
        ));
    }

    // These 12 bytes become 16 characters. crypt(3) cuts a longer salt, and then no password matches.
    let salt = &ulid::Ulid::generate().to_bytes()[4..];
    let hashed = ShaCrypt::default().hash_password_with_salt(password.as_bytes(), salt);
    hashed
        .map(|hash| hash.as_str().to_owned())
        .map_err(|error| Failure::refused(format!("the password cannot be hashed: {error}"), ""))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGx1bmNoIGlzIHJlYWR5LCBjb21lIHF1aWNrbHkh ann@laptop";

    fn file(folder: &Path, name: &str, content: &[u8]) -> PathBuf {
        let path = folder.join(name);
        fs::write(&path, content).unwrap();
        path
    }

    #[test]
    fn files_are_read_as_users_save_them() {
        let folder = tempfile::tempdir().unwrap();
        let keys = format!("\u{feff}# laptop\r\n\r\n{KEY}\r\nfrom=\"10.0.0.1\" {KEY}\r\n");
        let data = "\u{feff}#cloud-config\r\npackages: [tree]\r\n";
        let first = read(&FirstBootArgs {
            ssh_keys: vec![file(folder.path(), "keys", keys.as_bytes())],
            password: Some(SecretFrom::File(file(
                folder.path(),
                "password",
                b"\xef\xbb\xbfhunter2\r\n",
            ))),
            user_data: Some(file(folder.path(), "data", data.as_bytes())),
            ..FirstBootArgs::default()
        });
        let first = first.unwrap().unwrap();
        assert_eq!(
            first.ssh_keys,
            [KEY.to_owned(), format!("from=\"10.0.0.1\" {KEY}")]
        );
        assert_eq!(first.user_data, "#cloud-config\npackages: [tree]\n");
        let checked = sha_crypt::PasswordVerifier::verify_password(
            &ShaCrypt::default(),
            b"hunter2",
            first.password.as_str(),
        );
        assert!(checked.is_ok(), "{}", first.password);
        assert_eq!(first.password.rsplit('$').nth(1).unwrap().len(), 16);
        assert_eq!(read(&FirstBootArgs::default()).unwrap(), None);
    }

    #[test]
    fn wrong_files_are_refused_with_the_line() {
        let folder = tempfile::tempdir().unwrap();
        let refused = |args: FirstBootArgs| read(&args).unwrap_err().line();
        let private = b"-----BEGIN OPENSSH PRIVATE KEY-----\n";
        for (content, words) in [
            (&private[..], "private key"),
            (b"# none\n", "no public SSH key"),
            (b"\nssh-rsa AAAA\n", "line 2"),
        ] {
            let line = refused(FirstBootArgs {
                ssh_keys: vec![file(folder.path(), "keys", content)],
                ..FirstBootArgs::default()
            });
            assert!(line.contains(words), "{line}");
        }
        for (content, words) in [
            ("packages: [tree]\n", "line 1: cloud-init ignores"),
            ("#cloud-config\na: 1\nb: [\n", "line 4"),
            ("#cloud-config\n- a\n", "KEY: VALUE"),
        ] {
            let line = refused(FirstBootArgs {
                user_data: Some(file(folder.path(), "data", content.as_bytes())),
                ..FirstBootArgs::default()
            });
            assert!(line.contains(words), "{line}");
        }
    }
}
