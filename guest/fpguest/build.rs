//! Builds the library in `reseed/`. It is embedded in `fpguest`, which writes it to the guest's memory at each boot.

use std::{env, error::Error, path::PathBuf, process::Command};

#[expect(dead_code, reason = "the library needs only the paths")]
#[path = "src/state_directory.rs"]
mod state_directory;

use self::state_directory::{IN_DEV, IN_ROOT, IN_RUN};

const SOURCES: [&str; 6] = [
    "reseed/start.c",
    "reseed/loader.c",
    "reseed/openssl.c",
    "reseed/node.c",
    "reseed/python.c",
    "reseed/python_random.c",
];
const NO_SOURCE: [&str; 2] = ["-xc", "/dev/null"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=reseed");

    // Linked against an empty C library, ours asks for no symbol versions, and so works with each glibc and with musl.
    // It must name one, though: Go's position-independent programs have a loader but no C library.
    let libc = link(
        "libc.so",
        &[&NO_SOURCE[..], &["-Wl,-soname,libc.so.6"]].concat(),
    )?;
    let libc = libc.to_str().ok_or("OUT_DIR is not UTF-8")?;

    let directories = format!("-DSTATE_DIRECTORIES={IN_ROOT:?},{IN_RUN:?},{IN_DEV:?}");
    let common = [&SOURCES[..], &[&directories, "-Wl,--no-as-needed", libc]].concat();
    link("glibc.so", &common)?;
    link("musl.so", &[&common[..], &["-DFOR_MUSL"]].concat())?;

    link("i386.so", &[&NO_SOURCE[..], &["-m32"]].concat())?;
    Ok(())
}

/// Makes a shared library in `OUT_DIR`, and returns its path.
fn link(name: &str, arguments: &[&str]) -> Result<PathBuf, Box<dyn Error>> {
    let library = PathBuf::from(env::var("OUT_DIR")?).join(name);
    // The crate `cc` would add `-static`, as `fpguest` is.
    let status = Command::new("cc")
        .args(["-O2", "-Wall", "-Wextra", "-Werror", "-s"])
        .args(["-shared", "-fPIC", "-nostdlib", "-fvisibility=hidden"])
        // These would need functions that musl lacks.
        .args(["-fno-stack-protector", "-U_FORTIFY_SOURCE"])
        // Each segment is one more mapping at the start of each program.
        .arg("-Wl,-z,noseparate-code")
        .args(arguments)
        .arg("-o")
        .arg(&library)
        .status()?;
    if !status.success() {
        return Err(format!("the C compiler failed on {name}").into());
    }
    Ok(library)
}
