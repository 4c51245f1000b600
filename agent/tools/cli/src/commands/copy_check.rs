//! Compares the files that the guest agents in images and snapshots from 0.7.0 skip by their size and time alone.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::File,
    io::{self, BufRead as _, BufReader},
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use builder::machine::{RunningVm, tool};
use client::{failure::Failure, reach::Reach};
use guest::steps::LABEL;
use proto::v1::CopyInStart;
use ring::digest::{Context, SHA256};

/// Takes the destination and the name of a copy, and the paths below it as input.
const SCRIPT: &str = r#"cd || exit; top=$0; [ ! -d "$0" ] || top=$0/$1
if [ -d "$top" ]; then cd "$top" && xargs -0 sha256sum; else sha256sum <"$top"; fi"#;

/// Returns those of `files` below `source` that the guest is not known to have. A guest without `sha256sum` confirms none.
pub(super) async fn unconfirmed(
    reach: &Reach,
    start: &CopyInStart,
    source: &Path,
    mut files: BTreeSet<Vec<u8>>,
) -> Result<BTreeSet<Vec<u8>>, Failure> {
    let mut program = tool(&["sh", "-c", SCRIPT]);
    program
        .argv
        .extend([start.path.clone(), start.name.clone()]);
    program.env.push(format!("{LABEL}=").into());
    let input = Vec::from_iter(
        files
            .iter()
            .flat_map(|file| [b"./", &file[..], b"\0"].concat()),
    );

    // The guest may be hostile.
    let limit = input.len() + 70 * files.len();
    let mut output = Vec::new();
    let mut collect = |bytes: &[u8]| {
        output.extend(bytes.iter().take(limit - output.len()));
        Ok(())
    };
    RunningVm::new(reach, start.vm.clone())
        .exec_with(program, Some(&input[..]), &mut collect, &mut |_| Ok(()))
        .await?;

    let lines = BTreeSet::from_iter(output.split(|byte| *byte == b'\n'));
    files.retain(|file| !expected_line(source, file).is_ok_and(|line| lines.contains(&line[..])));
    Ok(files)
}

/// An empty `file` stands for `source` itself.
fn expected_line(source: &Path, file: &[u8]) -> io::Result<Vec<u8>> {
    let (path, name) = match file {
        [] => (source.to_owned(), b"-".to_vec()),
        _ => (source.join(OsStr::from_bytes(file)), [b"./", file].concat()),
    };
    let mut reader = BufReader::with_capacity(1 << 16, File::open(path)?);
    let mut hasher = Context::new(&SHA256);
    while let bytes @ [_, ..] = reader.fill_buf()? {
        hasher.update(bytes);
        let length = bytes.len();
        reader.consume(length);
    }

    let sum = String::from_iter(
        hasher
            .finish()
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}")),
    );
    Ok([sum.as_bytes(), b"  ", &name].concat())
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    #[test]
    fn the_script_prints_the_expected_line_only_for_an_equal_file() {
        let root = tempfile::tempdir().unwrap();
        let (here, there) = (root.path().join("here"), root.path().join("there"));
        for (directory, text) in [(&here, "new"), (&there.join("site"), "old")] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("equal"), "equal").unwrap();
            fs::write(directory.join("other"), text).unwrap();
        }

        let confirms = |source: &Path, file: &str, destination: &Path, name: &str| {
            let script = format!("printf './{file}\\0' | ({SCRIPT})");
            let mut shell = Command::new("sh");
            let output = shell
                .args(["-c", &script])
                .arg(destination)
                .arg(name)
                .output();
            output.unwrap().stdout.trim_ascii_end()
                == expected_line(source, file.as_bytes()).unwrap()
        };
        assert!(confirms(&here, "equal", &there, "site"));
        assert!(!confirms(&here, "other", &there, "site"));
        assert!(confirms(
            &here.join("equal"),
            "",
            &there.join("site/equal"),
            "equal"
        ));
        assert!(!confirms(
            &here.join("other"),
            "",
            &there.join("site"),
            "other"
        ));
    }
}
