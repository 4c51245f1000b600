//! Steps of an identity that write to the guest's disk: the host name and SSH host keys. They take
//! longer than the other steps, so [`settle`](crate::agent::settle) runs them after the fork is
//! ready.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use super::root::{Root, read_if_exists};

/// Stores the host name on disk for the next boot.
///
/// # Errors
/// Returns an error if a file cannot be read or written.
pub fn keep_hostname(root: &Root, name: &str) -> io::Result<()> {
    let path = root.file("etc/hostname");
    let before = read_if_exists(&path)?;
    write_if_different(&path, &format!("{name}\n"))?;
    let hosts = root.file("etc/hosts");
    match (read_if_exists(&hosts)?, before) {
        (Some(text), Some(before)) => {
            write_if_different(&hosts, &renamed_hosts(&text, before.trim(), name))
        }
        _ => Ok(()),
    }
}

/// Replaces the host name in the `127.0.1.1` line of `/etc/hosts`.
fn renamed_hosts(text: &str, before: &str, name: &str) -> String {
    let mut hosts = String::new();
    for line in text.lines() {
        if line.split_whitespace().next() == Some("127.0.1.1") {
            let words: Vec<_> = line
                .split_whitespace()
                .map(|word| if word == before { name } else { word })
                .collect();
            hosts.push_str(&words.join("\t"));
        } else {
            hosts.push_str(line);
        }
        hosts.push('\n');
    }
    hosts
}

/// Writes a small file in place. Does nothing if the content is already correct.
fn write_if_different(path: &Path, content: &str) -> io::Result<()> {
    match fs::read_to_string(path) {
        Ok(there) if there == content => Ok(()),
        Err(error)
            if error.kind() != io::ErrorKind::NotFound
                && error.kind() != io::ErrorKind::InvalidData =>
        {
            Err(error)
        }
        _ => fs::write(path, content),
    }
}

/// Returns whether each fork of this image needs its own SSH host keys.
pub fn wants_host_keys(root: &Root) -> bool {
    root.file("etc/forkypig/ssh-host-keys").exists()
}

/// Installs an SSH host key and removes all other host keys.
///
/// # Errors
/// Returns an error if a file cannot be written or removed.
pub fn set_host_keys(root: &Root, private: &str, public: &str) -> io::Result<()> {
    let folder = root.file("etc/ssh");
    fs::create_dir_all(&folder)?;
    let private_path = folder.join("ssh_host_ed25519_key");
    let new = folder.join("ssh_host_ed25519_key.new");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(private.as_bytes())?;
    fs::write(folder.join("ssh_host_ed25519_key.pub"), public)?;
    fs::rename(&new, &private_path)?;
    for entry in fs::read_dir(&folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_other_key =
            name.starts_with("ssh_host_") && !name.starts_with("ssh_host_ed25519_key");
        if is_other_key {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::{super::root::temporary, *};

    #[test]
    fn the_host_name_is_stored_in_hostname_and_hosts() {
        let (_folder, root) = temporary();
        fs::write(root.file("etc/hostname"), "web\n").unwrap();
        fs::write(root.file("etc/hosts"), "127.0.1.1 web\n").unwrap();
        keep_hostname(&root, "web-1").unwrap();
        let read = |file: &str| fs::read_to_string(root.file(file)).unwrap();
        assert_eq!(read("etc/hostname"), "web-1\n");
        assert_eq!(read("etc/hosts"), "127.0.1.1\tweb-1\n");
    }

    #[test]
    fn only_the_line_of_the_hosts_own_address_is_renamed() {
        let text = "127.0.0.1 localhost web\n127.0.1.1 web.lan web\n10.0.0.7 web\n";
        assert_eq!(
            renamed_hosts(text, "web", "web-1"),
            "127.0.0.1 localhost web\n127.0.1.1\tweb.lan\tweb-1\n10.0.0.7 web\n"
        );
    }

    #[test]
    fn new_host_keys_replace_all_others() {
        let (_folder, root) = temporary();
        fs::create_dir(root.file("etc/ssh")).unwrap();
        for name in ["ssh_host_rsa_key", "ssh_host_rsa_key.pub", "sshd_config"] {
            fs::write(root.file("etc/ssh").join(name), "old").unwrap();
        }
        set_host_keys(&root, "private", "public").unwrap();
        let mut names: Vec<String> = fs::read_dir(root.file("etc/ssh"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(
            names,
            [
                "ssh_host_ed25519_key",
                "ssh_host_ed25519_key.pub",
                "sshd_config"
            ]
        );
        let key = root.file("etc/ssh/ssh_host_ed25519_key");
        assert_eq!(fs::read_to_string(&key).unwrap(), "private");
        assert_eq!(
            fs::metadata(&key).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
