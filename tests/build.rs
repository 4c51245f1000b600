//! Compiles the minimal guest, `guest/minimal.c`, into a kernel that the harness includes.

use std::{env, error::Error, path::Path, process::Command};

const SOURCE: &str = "guest/minimal.c";

/// Options for a 32-bit program at a fixed address that needs no library.
const OPTIONS: &str = "-m32 -march=i686 -mgeneral-regs-only -O1 -Wall -Wextra -ffreestanding -fno-pic \
    -fno-stack-protector -fcf-protection=none -fno-asynchronous-unwind-tables -nostdlib -static -no-pie \
    -Wl,-n,-Ttext=0x100000,--build-id=none";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let kernel = Path::new(&env::var_os("OUT_DIR").ok_or("no OUT_DIR")?).join("minimal");
    let status = Command::new("cc")
        .args(OPTIONS.split_whitespace())
        .args([SOURCE, "-o"])
        .arg(kernel)
        .status()?;
    if !status.success() {
        return Err(format!("cc failed for {SOURCE}: {status}").into());
    }
    Ok(())
}
