//! Builds the shared library that is preloaded into QEMU. The library is embedded in the agent's binary, and the agent
//! writes it to a file when it starts.

use std::{
    env,
    error::Error,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

const SOURCES: [&str; 18] = [
    "preload/start.c",
    "preload/request.c",
    "preload/zygote.c",
    "preload/fork_server.c",
    "preload/threads.c",
    "preload/descriptors.c",
    "preload/confinement.c",
    "preload/system_calls.c",
    "preload/loans.c",
    "preload/descriptor_table.c",
    "preload/page_cache.c",
    "preload/write_tracking.c",
    "preload/guest_memory.c",
    "preload/hand_over.c",
    "preload/huge_pages.c",
    "preload/kvm_clocks.c",
    "preload/kvm_first_run.c",
    "preload/first_input.c",
];
const INCLUDES: [&str; 3] = [
    "preload/library.h",
    "preload/request.h",
    "preload/allowed_calls.h",
];

/// The generated headers, each with the Rust file that defines its constants.
const HEADERS: [(&str, &str); 3] = [
    ("confinement_protocol.h", "src/confinement/protocol.rs"),
    ("zygote_protocol.h", "src/zygote/protocol.rs"),
    ("memory_protocol.h", "src/preload/protocol.rs"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    for (header, source) in HEADERS {
        println!("cargo:rerun-if-changed={source}");
        fs::write(out_dir.join(header), c_header(source)?)?;
    }
    fs::write(out_dir.join("system_call_names.h"), system_call_names()?)?;
    compile(&out_dir)
}

/// Returns the initializers of an array with the name of each system call, as the kernel's headers define them.
fn system_call_names() -> Result<String, Box<dyn Error>> {
    let macros = cc::Build::new()
        .get_compiler()
        .to_command()
        .args(["-E", "-dM", "-include", "asm/unistd.h", "-xc", "/dev/null"])
        .output()?;

    let mut initializers = String::new();
    for line in String::from_utf8(macros.stdout)?.lines() {
        let call = line.strip_prefix("#define __NR_");
        if let Some((name, number)) = call.and_then(|call| call.split_once(' ')) {
            writeln!(initializers, "[{number}] = \"{name}\",")?;
        }
    }
    Ok(initializers)
}

/// Translates each `pub const NAME: TYPE = VALUE;` of a Rust file to `#define NAME (VALUE)`.
fn c_header(source: &str) -> Result<String, Box<dyn Error>> {
    let mut header = format!("/* Generated from {source}. */\n");
    for line in fs::read_to_string(source)?.lines() {
        if let Some(constant) = line.strip_prefix("pub const ") {
            let (name, value) = name_and_value(constant)
                .ok_or_else(|| format!("{source}: cannot translate `{line}` to C"))?;
            writeln!(header, "#define {name} ({value})")?;
        }
    }
    Ok(header)
}

fn name_and_value(constant: &str) -> Option<(&str, &str)> {
    let (name, rest) = constant.split_once(':')?;
    let (_type, value) = rest.split_once(" = ")?;
    Some((name, value.strip_suffix(';')?))
}

fn compile(out_dir: &Path) -> Result<(), Box<dyn Error>> {
    for source in SOURCES.iter().chain(&INCLUDES) {
        println!("cargo:rerun-if-changed={source}");
    }

    let status = cc::Build::new()
        .get_compiler()
        .to_command()
        .args(["-O2", "-Wall", "-Wextra", "-Werror"])
        .args(["-shared", "-pthread", "-fPIC", "-s"])
        .arg("-I")
        .arg(out_dir)
        .arg("-o")
        .arg(out_dir.join("write_tracking.so"))
        .args(SOURCES)
        .status()?;
    if !status.success() {
        return Err(format!("the C compiler failed on {}", SOURCES.join(", ")).into());
    }
    Ok(())
}
