#!/usr/bin/env bash
# Builds the client-only program.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-client.sh linux | macos [DIR]

Builds `fpagent` without the agent, as DIR/fpagent-VERSION-client-ARCHITECTURE-SYSTEM (default: target/client-files),
and prints its path. It has all commands that are clients of a cluster.

  linux   a static program for this machine's architecture
  macos   a program for Apple silicon. Needs micromamba, with which it installs another Rust in .local/macos

On a Mac, use Cargo itself: cargo build --profile client --package fpagent-client
USAGE
}

case "$#:${1:-}:${2:-}" in
    *:-h:* | *:--help:* | *:-h | *:--help) usage; exit 0 ;;
    *:-*) usage >&2; exit 2 ;;
    [12]:linux:* | [12]:macos:*) ;;
    *) usage >&2; exit 2 ;;
esac
out=$(realpath -m "${2:-$(target_dir)/client-files}")

# Apple's SDK is not free. The linker needs only the names in its frameworks, which the crates that call them declare.
write_framework() { # DIRECTORY NAME CRATE
    local sources symbols
    sources=$(cargo metadata --format-version 1 --filter-platform aarch64-apple-darwin |
        jq -r --arg name "$3" '.packages[] | select(.name == $name) | .manifest_path | rtrimstr("Cargo.toml")')
    symbols=$(grep -rhoP '^\s+pub (fn|static( mut)?) \K\w+' "$sources/src" | sort -u | sed 's/^/_/' | paste -sd ,)

    mkdir -p "$1/$2.framework"
    cat >"$1/$2.framework/$2.tbd" <<STUB
--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: '/System/Library/Frameworks/$2.framework/Versions/A/$2'
exports:
  - targets: [ arm64-macos ]
    symbols: [ $symbols ]
...
STUB
}

cd "$repo"
"$repo/deploy/deps.sh" >&2
hash -r
unset RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL
export LZMA_API_STATIC=1
build=(--locked --profile client --package fpagent-client)

if [ "$1" = linux ]; then
    target=$(uname -m)-unknown-linux-gnu name=$(uname -m)-linux
    RUSTFLAGS='-C target-feature=+crt-static' cargo build "${build[@]}" --target "$target" >&2
else
    target=aarch64-apple-darwin name=arm64-macos
    "$repo/deploy/deps.sh" --macos >&2
    # Another compiler would replace the build scripts and macros of the other builds.
    CARGO_TARGET_DIR=$(target_dir)/macos PATH=$repo/.local/macos/bin:$repo/.local/zig/bin:$PATH
    export CARGO_TARGET_DIR

    frameworks=$CARGO_TARGET_DIR/frameworks
    write_framework "$frameworks" CoreFoundation core-foundation-sys
    write_framework "$frameworks" Security security-framework-sys
    RUSTFLAGS="-L framework=$frameworks" cargo-zigbuild zigbuild "${build[@]}" --ignore-rust-version --target $target >&2
fi

program=$out/fpagent-$(product_version)-client-$name
install -D -m 755 "$(target_dir)/$target/client/fpagent-client" "$program"
printf '%s\n' "$program"
