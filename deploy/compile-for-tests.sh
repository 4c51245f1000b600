#!/usr/bin/env bash
# Compiles one crate of the workspace, with clippy's lints. deploy/test.sh sets this script as RUSTC_WORKSPACE_WRAPPER.
#
# Optimizes the libraries in which agents spend their time, but not their tests. Agents then need about 40 % less
# processor time. A profile in Cargo.toml would also optimize the tests, which adds three minutes to the build. Builds
# whose profile sets an optimization level, such as that of fpguest, keep their level.
#
# Cargo does not notice changes of this script. Run `cargo clean` after a change.
arguments=" $* "
libraries='agent|client|fp_guest|proto|qemu|raft|trust'
if [[ $arguments =~ \ --crate-name\ ($libraries)\ .*\ --crate-type\ lib\  && $arguments != *' opt-level='* ]]; then
    exec clippy-driver "$@" -C opt-level=1 -C debug-assertions=on
fi
# The tests start fpagent thousands of times. At a fixed address, it has no pointers to adjust at each start.
if [[ $arguments =~ \ --crate-name\ fpagent.*\ --crate-type\ bin\  ]]; then
    exec clippy-driver "$@" -C relocation-model=static
fi
exec clippy-driver "$@"
