#!/usr/bin/env bash
# Builds the Python and the TypeScript package, with the client-only programs inside.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-packages.sh DIR PROGRAM...

Writes to DIR a wheel for each PROGRAM, a wheel without any for other systems, and one npm package with all of them.
Without Node.js 26 or newer, leaves the npm package out. Each PROGRAM has the name that deploy/build-client.sh gives it.

Example:
  deploy/build-packages.sh /tmp/packages "$(deploy/build-client.sh linux)"
USAGE
}

case "$#:${1:-}" in
    *:-h | *:--help) usage; exit 0 ;;
    [01]:* | *:-*) usage >&2; exit 2 ;;
esac
out=$(realpath -m "$1")
shift

work=$(mktemp -d) typescript=$repo/clients/typescript
trap 'rm -rf "$work" "$typescript/programs"' EXIT
python3 -m venv "$work/python"
build_wheel() { "$work/python/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" "$repo/clients/python" >&2; }

say "building the wheels"
build_wheel
for program in "$@"; do
    case $program in
        # The program is static, so it suits any C library.
        *-x86_64-linux) of_node=linux-x64 of_python=manylinux_2_17_x86_64.musllinux_1_1_x86_64 ;;
        *-aarch64-linux) of_node=linux-arm64 of_python=manylinux_2_17_aarch64.musllinux_1_1_aarch64 ;;
        *-arm64-macos) of_node=darwin-arm64 of_python=macosx_11_0_arm64 ;;
        *) die "the name of $program does not say which system it is for" ;;
    esac
    install -D -m 755 "$program" "$typescript/programs/fpagent-$of_node"
    FORKYPIG_WHEEL_PROGRAM=$typescript/programs/fpagent-$of_node FORKYPIG_WHEEL_PLATFORM=$of_python build_wheel
done

if has_node; then
    say "packing the TypeScript package"
    cp "$repo/LICENSE" "$typescript/"
    (cd "$typescript" && npm ci --ignore-scripts --loglevel error && npm pack --silent --pack-destination "$out") >&2
fi
