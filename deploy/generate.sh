#!/usr/bin/env bash
# Generates the committed code of the .proto files.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/generate.sh [--check]

Writes the Rust code and the descriptors in proto/generated. Run it after changing a .proto file, and commit
the result. With --check, changes nothing, and fails if the files are out of date.
USAGE
}

case "$*" in
    -h | --help) usage; exit 0 ;;
    '' | --check) ;;
    *) usage >&2; exit 2 ;;
esac

cd "$repo"
new=$(mktemp -d)
trap 'rm -rf "$new"' EXIT
cargo run --quiet --package fp-generator --features compiler -- "$new"
rustfmt --edition 2024 "$new"/*.rs

# Equal files keep their times, so that Cargo does not rebuild the agent.
if diff --recursive --brief "$new" proto/generated >/dev/null; then exit 0; fi
[ $# = 0 ] || die "proto/generated does not match the .proto files: run deploy/generate.sh"
rm -f proto/generated/*
cp "$new"/* proto/generated/
