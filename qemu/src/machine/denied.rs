//! Explains why the user of a VM may not run QEMU. Called when the start of the process was denied.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

/// Permission of other users to enter a folder or to execute a file. The user of a VM owns no installed files.
const OTHERS_EXECUTE: u32 = 0o001;

/// Returns what keeps other users from executing `program`, and how to change it.
pub(super) fn advice(program: &Path) -> String {
    // A link and its target may be in different folders.
    let target = fs::canonicalize(program).ok();
    let closed = outermost_closed(program).or_else(|| outermost_closed(target.as_deref()?));
    match closed {
        Some(folder) if folder.is_dir() => format!(
            "this user cannot enter the folder {0}; run `chmod o+x '{0}'`, or install QEMU elsewhere",
            folder.display()
        ),
        Some(file) => format!(
            "this user cannot execute it; run `chmod o+rx '{}'`",
            file.display()
        ),
        None => "permission denied; check for a `noexec` mount, access control lists, AppArmor and SELinux"
            .to_owned(),
    }
}

/// Returns the first part of `path`, from the root on, that other users cannot enter or execute.
fn outermost_closed(path: &Path) -> Option<&Path> {
    path.ancestors().filter(|part| is_closed(part)).last()
}

fn is_closed(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.permissions().mode() & OTHERS_EXECUTE == 0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_closed_folder_or_file_is_named() {
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        // `TMPDIR` may be closed itself.
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let (folder, link) = (top.path().join("my programs"), top.path().join("link"));
        let program = folder.join("qemu");
        fs::create_dir(&folder).unwrap();
        fs::write(&program, "").unwrap();
        symlink(&program, &link).unwrap();
        set_mode(top.path(), 0o711);
        set_mode(&folder, 0o700);
        set_mode(&program, 0o700);
        let enter = format!("chmod o+x '{}'", folder.display());
        assert!(advice(&program).contains(&enter));
        set_mode(&program, 0o755);
        assert!(advice(&link).contains(&enter));

        set_mode(&folder, 0o711);
        assert!(advice(&program).contains("noexec"));
        set_mode(&program, 0o750);
        let execute = format!("chmod o+rx '{}'", program.display());
        assert!(advice(&program).contains(&execute));
    }
}
