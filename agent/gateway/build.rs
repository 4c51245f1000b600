//! Compiles `proto/sandbox.proto` to the descriptors that `src/e2b/binary.rs` uses.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["sandbox.proto"], ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    Ok(fs::write(
        out.join("sandbox.bin"),
        descriptors.encode_to_vec(),
    )?)
}
