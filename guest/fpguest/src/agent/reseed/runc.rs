//! Brings the library into the containers of a Compose project, without a change to what Docker and Compose know of them.
//!
//! The project's containerd finds `fpguest` under the name `runc`. It adds to the container's configuration, which the
//! OCI runtime specification describes, and then becomes the real `runc`.

use std::{
    convert::Infallible,
    env,
    ffi::OsString,
    fs, io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use super::{
    library::{self, COUNTER, SYSGENID},
    preload::{Preload, SWITCH, VARIABLE},
};
use crate::state_directory::{self, IN_DEV, PUBLIC};

const NAME: &str = "runc";
const CONFIG: &str = "config.json";
/// Of all directories of a container, only `/dev` is always in memory.
const IN_CONTAINER: Preload = Preload(IN_DEV);

/// Returns whether the program was started under the name `runc`.
pub fn is_asked_for() -> bool {
    let program = PathBuf::from(env::args_os().next().unwrap_or_default());
    program.file_name() == Some(NAME.as_ref())
}

/// Returns only on an error.
pub fn run() -> io::Result<Infallible> {
    let words: Vec<OsString> = env::args_os().skip(1).collect();
    let value_of = |option: &str| {
        words
            .iter()
            .skip_while(|word| *word != option)
            .nth(1)
            .map(Path::new)
    };

    if let Some(process) = value_of("--process") {
        cover_further_process(process)?;
    } else if let Some(bundle) = value_of("--bundle") {
        cover_container(bundle)?;
    }

    let path = env::var_os("PATH").unwrap_or_default();
    let others = env::split_paths(&path).filter(|directory| !directory.starts_with(PUBLIC));
    let others = env::join_paths(others).map_err(io::Error::other)?;
    Err(Command::new(NAME).args(&words).env("PATH", others).exec())
}

fn cover_container(bundle: &Path) -> io::Result<()> {
    let mut config = load(&bundle.join(CONFIG))?;
    let root = bundle.join(
        config["root"]["path"]
            .as_str()
            .ok_or(io::ErrorKind::InvalidData)?,
    );
    let mounts = config["mounts"]
        .as_array_mut()
        .ok_or(io::ErrorKind::InvalidData)?;
    let mount_at = |path: &str| mounts.iter().rfind(|mount| mount["destination"] == path);

    // A read-only /dev has no room for our mounts.
    let options_of_dev = mount_at("/dev").and_then(|mount| mount["options"].as_array());
    if options_of_dev.is_none_or(|options| {
        options
            .iter()
            .any(|option| option == "ro" || option == "rro")
    }) {
        return Ok(());
    }
    // A mount could hide the link. And if /etc is a link, it leads out of the container.
    let can_link = mount_at("/etc")
        .or(mount_at("/etc/ld.so.preload"))
        .is_none()
        && root
            .join("etc")
            .symlink_metadata()
            .is_ok_and(|etc| etc.is_dir());

    // Each container has a list of its own, since its programs may add to it.
    let list = bundle.join("ld.so.preload");
    IN_CONTAINER.write_list(&list)?;
    let home = state_directory::file(library::DIRECTORY);
    mounts.extend([
        bind(&home, &IN_CONTAINER.home(), "ro"),
        bind(&home.join(COUNTER), Path::new(SYSGENID), "ro"),
        bind(&list, &IN_CONTAINER.list(), "rw"),
    ]);

    if can_link {
        IN_CONTAINER.link(&root)?;
    }
    if !can_link || IN_CONTAINER.needs_variable(&root) {
        set_variable(&mut config["process"]);
    }
    fs::write(bundle.join(CONFIG), config.to_string())
}

/// A process of `docker exec` gets the variable if the container's first one has. containerd runs `runc` in the bundle.
fn cover_further_process(file: &Path) -> io::Result<()> {
    let first = load(Path::new(CONFIG))?;
    if !variable_of(&first["process"]).contains(&IN_CONTAINER.entry()) {
        return Ok(());
    }

    let mut process = load(file)?;
    set_variable(&mut process);
    fs::write(file, process.to_string())
}

fn load(file: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

fn bind(source: &Path, destination: &Path, access: &str) -> Value {
    json!({"type": "bind", "source": source, "destination": destination, "options": ["bind", access]})
}

/// Returns the value of an entry of the environment, if that is [`VARIABLE`].
fn value_in(entry: &Value) -> Option<&str> {
    entry.as_str()?.strip_prefix(VARIABLE)?.strip_prefix('=')
}

fn variable_of(process: &Value) -> &str {
    let environment = process["env"].as_array().into_iter().flatten();
    environment.filter_map(value_in).next_back().unwrap_or("")
}

fn set_variable(process: &mut Value) {
    let entry = format!("{VARIABLE}={}", IN_CONTAINER.added_to(variable_of(process)));
    let mut environment = process["env"].as_array().cloned().unwrap_or_default();
    if environment.contains(&format!("{SWITCH}=off").into()) {
        return;
    }

    environment.retain(|entry| value_in(entry).is_none());
    environment.push(entry.into());
    process["env"] = environment.into();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the configuration of a container with these files, and whether it has got the link.
    fn covered(files: &[&str], option_of_dev: &str) -> (Value, bool) {
        let bundle = tempfile::tempdir().unwrap();
        let root = bundle.path().join("rootfs");
        for directory in ["etc", "lib"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        for file in files {
            fs::write(root.join(file), "content").unwrap();
        }
        let config = json!({
            "root": {"path": "rootfs"},
            "process": {"env": ["LD_PRELOAD=own.so"]},
            "mounts": [{"destination": "/dev", "options": [option_of_dev]}],
        });
        fs::write(bundle.path().join(CONFIG), config.to_string()).unwrap();

        cover_container(bundle.path()).unwrap();
        let config = load(&bundle.path().join(CONFIG)).unwrap();
        (config, root.join("etc/ld.so.preload").is_symlink())
    }

    #[test]
    fn a_container_gets_the_variable_only_if_the_link_is_of_no_use() {
        let (config, is_linked) = covered(&[], "nosuid");
        assert!(is_linked && variable_of(&config["process"]) == "own.so");

        let both = format!("own.so:{}", IN_CONTAINER.entry());
        for file in ["lib/ld-musl-x86_64.so.1", "etc/ld.so.preload"] {
            assert_eq!(variable_of(&covered(&[file], "nosuid").0["process"]), both);
        }
    }

    #[test]
    fn nothing_is_mounted_in_a_read_only_dev() {
        for option in ["ro", "rro"] {
            let (config, is_linked) = covered(&[], option);
            assert!(!is_linked && config["mounts"].as_array().unwrap().len() == 1);
        }
    }
}
