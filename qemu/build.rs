//! Builds the shared library that is preloaded into QEMU. The library is embedded in the agent's binary, and the agent
//! writes it to a file when it starts.

use std::{env, error::Error, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    const SOURCES: [&str; 3] = [
        "preload/egress.c",
        "preload/write_tracking.c",
        "preload/guest_memory.c",
    ];
    for source in SOURCES {
        println!("cargo:rerun-if-changed={source}");
    }
    let library = PathBuf::from(env::var("OUT_DIR")?).join("write_tracking.so");
    let status = cc::Build::new()
        .get_compiler()
        .to_command()
        .args([
            "-O2", "-Wall", "-Werror", "-shared", "-pthread", "-fPIC", "-s", "-o",
        ])
        .arg(&library)
        .args(SOURCES)
        .status()?;
    if !status.success() {
        return Err(format!("the C compiler failed on {}", SOURCES.join(", ")).into());
    }
    Ok(())
}
