//! Steps of an identity that write to the guest's disk: the host name and SSH host keys. They take
//! longer than the other steps, so [`settle`](crate::agent::settle) runs them after the fork is
//! ready.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::Path,
};

use super::root::{Root, read_if_exists};

const PRIVATE_KEY: &str = "etc/ssh/ssh_host_ed25519_key";
const PUBLIC_KEY: &str = "etc/ssh/ssh_host_ed25519_key.pub";
/// With this file, forks get SSH host keys even if their parent has none yet.
const ALWAYS_KEYS: &str = "etc/forkypig/ssh-host-keys";
/// With this file, forks keep their parent's SSH host keys.
const KEEP_KEYS: &str = "etc/forkypig/keep-ssh-host-keys";
/// Has the id of the VM that has last set this disk up.
const DISK_OWNER: &str = "var/lib/forkypig/vm";
const FUSE_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// Stores the host name on disk for the next boot.
///
/// # Errors
/// Returns an error if a file cannot be read or written.
pub fn keep_hostname(root: &Root, name: &str) -> io::Result<()> {
    let path = root.file("etc/hostname");
    let before = read_if_exists(&path)?;
    let line = [name, "\n"].concat();
    if before.as_ref() == Some(&line) {
        return Ok(());
    }
    overwrite(&path, &line, 0o644)?;

    let hosts = root.file("etc/hosts");
    if let (Some(text), Some(before)) = (read_if_exists(&hosts)?, before) {
        // After a crash, zeros may follow the name.
        let before = before.trim_end_matches('\0').trim();
        let renamed = renamed_hosts(&text, before, name);
        if renamed != text {
            overwrite(&hosts, &renamed, 0o644)?;
        }
    }
    Ok(())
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

/// Writes a small file in the block that it already has. A new file gets `mode`.
///
/// For a file that is emptied or replaced, ext4 frees the block, allocates another one and writes it at once. An emulated
/// fork would have to translate all that code before its first command.
fn overwrite(path: &Path, content: &str, mode: u32) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(mode)
        .open(path)?;
    file.write_all_at(content.as_bytes(), 0)?;

    let length = content.len() as u64;
    if file.metadata()?.len() > length {
        file.set_len(length)?;
    }
    Ok(())
}

/// Returns whether a fork needs its own SSH host keys: it has some, or its image asks for them.
pub fn wants_host_keys(root: &Root) -> bool {
    let entries = fs::read_dir(root.file("etc/ssh")).into_iter().flatten();
    let has_keys = entries.flatten().any(|entry| {
        let name = entry.file_name();
        name.as_encoded_bytes().starts_with(b"ssh_host_")
    });
    (has_keys || root.file(ALWAYS_KEYS).exists())
        && !root.file(KEEP_KEYS).exists()
        && !is_on_volume(root)
}

/// True if this VM has set the disk up before. A fork that reboots is still a fork, but its keys are its own by then.
pub fn owns_disk(root: &Root, vm: &str) -> bool {
    fs::read(root.file(DISK_OWNER)).is_ok_and(|owner| owner == vm.as_bytes())
}

/// True if another VM has set the disk up, as in an image that was committed or built.
pub fn has_inherited_disk(root: &Root, vm: &str) -> bool {
    fs::read(root.file(DISK_OWNER)).is_ok_and(|owner| owner != vm.as_bytes())
}

/// Records that the SSH host keys on the disk are this VM's, including those that it gets later.
pub fn claim_disk(root: &Root, vm: &str) -> io::Result<()> {
    let path = root.file(DISK_OWNER);
    match overwrite(&path, vm, 0o644) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            overwrite(&path, vm, 0o644)
        }
        // No keys can change on such a disk.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        other => other,
    }
}

/// Keys on a volume are the parent's own files, not copies of them.
fn is_on_volume(root: &Root) -> bool {
    rustix::fs::statfs(root.file("etc/ssh")).is_ok_and(|about| about.f_type == FUSE_MAGIC)
}

/// Installs an SSH host key and removes all other host keys.
///
/// # Errors
/// Returns an error if a file cannot be written or removed.
pub fn set_host_keys(root: &Root, private: &str, public: &str) -> io::Result<()> {
    let folder = root.file("etc/ssh");
    let private_path = root.file(PRIVATE_KEY);
    match fs::symlink_metadata(&private_path) {
        Ok(old) if is_private(&old) => {}
        Ok(_) => fs::remove_file(&private_path)?,
        Err(_) => fs::create_dir_all(&folder)?,
    }
    overwrite(&private_path, private, 0o600)?;
    overwrite(&root.file(PUBLIC_KEY), public, 0o644)?;

    for entry in fs::read_dir(&folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_other_key = name.starts_with("ssh_host_")
            && !["ssh_host_ed25519_key", "ssh_host_ed25519_key.pub"].contains(&&*name);
        if is_other_key {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns whether a file can take a new key without showing it to another user or under another name.
fn is_private(file: &fs::Metadata) -> bool {
    file.mode() == libc::S_IFREG | 0o600 && file.uid() == 0 && file.nlink() == 1
}

/// Waits until the keys of [`set_host_keys`] are on the disk.
pub fn sync_host_keys(root: &Root) -> io::Result<()> {
    File::open(root.file(PRIVATE_KEY))?.sync_data()?;
    File::open(root.file(PUBLIC_KEY))?.sync_data()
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
    fn a_shorter_name_or_key_leaves_nothing_of_the_previous_one() {
        let (_folder, root) = temporary();
        for text in ["a-long-text", "short"] {
            keep_hostname(&root, text).unwrap();
            set_host_keys(&root, text, text).unwrap();
        }

        let contents = ["etc/hostname", PRIVATE_KEY, PUBLIC_KEY]
            .map(|file| fs::read_to_string(root.file(file)).unwrap());
        assert_eq!(contents, ["short\n", "short", "short"]);
    }

    #[test]
    fn a_new_key_does_not_reach_another_name_of_the_old_one() {
        let (_folder, root) = temporary();
        set_host_keys(&root, "old", "old").unwrap();
        fs::hard_link(root.file(PRIVATE_KEY), root.file("backup")).unwrap();

        set_host_keys(&root, "new", "new").unwrap();
        assert_eq!(fs::read(root.file("backup")).unwrap(), b"old");
        assert_eq!(fs::read(root.file(PRIVATE_KEY)).unwrap(), b"new");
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
    fn host_keys_are_wanted_where_there_are_some_unless_the_image_keeps_them() {
        let (_folder, root) = temporary();
        assert!(!wants_host_keys(&root));
        for (file, is_wanted) in [
            ("etc/ssh/ssh_config", false),
            ("etc/ssh/ssh_host_rsa_key", true),
            (KEEP_KEYS, false),
        ] {
            fs::create_dir_all(root.file(file).parent().unwrap()).unwrap();
            fs::write(root.file(file), "").unwrap();
            assert_eq!(wants_host_keys(&root), is_wanted, "{file}");
        }
    }

    #[test]
    fn new_host_keys_replace_all_others() {
        let (_folder, root) = temporary();
        fs::create_dir(root.file("etc/ssh")).unwrap();
        for name in [
            "ssh_host_rsa_key",
            "ssh_host_rsa_key.pub",
            "ssh_host_ed25519_key-cert.pub",
            "sshd_config",
        ] {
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
