//! Compiles the `.proto` files with protox, so that no system `protoc` is needed. `deploy/generate.sh` runs this.
//!
//! The results are committed, which saves every first build the compilation of a protobuf compiler.

mod needs;
mod printed;
mod services;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use prost::Message as _;

const FILES: &[&str] = &[
    "forkypig/v1/archive.proto",
    "forkypig/v1/cluster.proto",
    "forkypig/v1/device.proto",
    "forkypig/v1/egress.proto",
    "forkypig/v1/egress_policy.proto",
    "forkypig/v1/errors.proto",
    "forkypig/v1/event.proto",
    "forkypig/v1/gateway.proto",
    "forkypig/v1/guest.proto",
    "forkypig/v1/history.proto",
    "forkypig/v1/session.proto",
    "forkypig/v1/image.proto",
    "forkypig/v1/layer.proto",
    "forkypig/v1/lease.proto",
    "forkypig/v1/map.proto",
    "forkypig/v1/node.proto",
    "forkypig/v1/operation.proto",
    "forkypig/v1/options.proto",
    "forkypig/v1/owner.proto",
    "forkypig/v1/screen.proto",
    "forkypig/v1/snapshot.proto",
    "forkypig/v1/space.proto",
    "forkypig/v1/store.proto",
    "forkypig/v1/template.proto",
    "forkypig/v1/vm.proto",
    "forkypig/v1/volume.proto",
    "forkypig/v1/volume_content.proto",
    "forkypig/peer/v1/peer.proto",
    "forkypig/peer/v1/raft.proto",
    "forkypig/peer/v1/space.proto",
    "forkypig/peer/v1/store.proto",
    "forkypig/peer/v1/volume.proto",
];

fn main() -> anyhow::Result<()> {
    let out = PathBuf::from(env::args_os().nth(1).context("usage: generator OUT_DIR")?);
    generate_api(&out)?;

    let sandbox = protox::compile(["sandbox.proto"], ["agent/services/gateway/proto"])?;
    Ok(fs::write(out.join("sandbox.bin"), sandbox.encode_to_vec())?)
}

fn generate_api(out: &Path) -> anyhow::Result<()> {
    let mut compiler = protox::Compiler::new(["proto/proto"])?;
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(FILES)?;
    let mut descriptors = compiler.file_descriptor_set();
    for file in &mut descriptors.file {
        // The comments of Google's files would be most of what each agent loads.
        file.source_code_info
            .take_if(|_| file.package.as_deref() == Some("google.protobuf"));
    }
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    fs::write(out.join("words.rs"), printed::words(&descriptors))?;

    let needy = needs::NeedyMessages::find(compiler.descriptor_pool())?;
    fs::write(out.join("needs.rs"), needy.code())?;

    let mut config = prost_build::Config::new();
    printed::derive_serialize(&mut config, &descriptors);

    // Generate `Bytes` for `bytes` fields, so that chunks of images and snapshots are forwarded without a copy.
    // Generate ordered maps, because requests are identified by the hash of their encoding. Omit `Debug` for messages
    // with secrets: `src/secret.rs` implements it.
    config
        .out_dir(out)
        .service_generator(Box::new(services::Generator::new(needy.names)))
        .bytes(["."])
        .btree_map(["."])
        .skip_debug([
            ".forkypig.v1.CreateSecretRequest",
            ".forkypig.v1.ForkRequest",
            ".forkypig.v1.JoinResponse",
            ".forkypig.v1.RegistryLogin",
            ".forkypig.v1.StoreSecrets",
            ".forkypig.peer.v1.FetchAuthorityResponse",
        ])
        .compile_fds(descriptors)?;
    Ok(())
}
