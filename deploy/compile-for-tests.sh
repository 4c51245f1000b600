#!/usr/bin/env bash
# Compiles one crate of the workspace, with clippy's lints. deploy/lib.sh sets this script as RUSTC_WORKSPACE_WRAPPER.
#
# Optimizes the small libraries that process every byte of a guest's memory or files, but not their tests, which a
# profile in Cargo.toml would optimize too. Optimizing the agent itself costs more time than it saves in the default
# tests. Builds whose profile sets an optimization level, such as that of fpguest, keep their level.
#
# Cargo does not notice changes of this script. Run `cargo clean` after a change.
arguments=" $* "
libraries='fp_guest|os|qemu|test_guest|volume'
if [[ $arguments =~ \ --crate-name\ ($libraries)\ .*\ --crate-type\ lib\  && $arguments != *' opt-level='* ]]; then
    exec clippy-driver "$@" -C opt-level=1 -C debug-assertions=on
fi
# The tests start fpagent thousands of times. At a fixed address, it has no pointers to adjust at each start.
if [[ $arguments =~ \ --crate-name\ fpagent.*\ --crate-type\ bin\  ]]; then
    exec clippy-driver "$@" -C relocation-model=static
fi
exec clippy-driver "$@"
