#!/usr/bin/env bash
# Builds a container image with programs that need a real kernel.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-container.sh OUT_DIR

Builds OUT_DIR/debian.tar for tests, as `docker save` would write it: Debian 12 with Docker, Node.js, Python and git,
whose entry point is systemd. Its apt has no sources.
Does nothing if the file is up to date. Needs root, and takes about a minute.
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    '' | -*) usage >&2; exit 2 ;;
esac
mkdir -p "$1"
out=$(cd "$1" && pwd)
[ "$(id -u)" = 0 ] || die "run this script as root: mmdebstrap must create files of all users"
command -v mmdebstrap >/dev/null || die "mmdebstrap is missing; deploy/deps.sh --test installs it"
stamp=$(sha256sum <"$0")
[ "$(cat "$out/.stamp" 2>/dev/null)" != "$stamp" ] || { say "$out/debian.tar is up to date"; exit 0; }
work=$(mktemp -d /var/tmp/fpc.XXXXXX)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

say "installing Debian with Docker"
mmdebstrap --quiet --variant=essential --include=systemd-sysv,docker.io,nodejs,python3,python3-pip,procps,curl,git,sudo,apt \
    --customize-hook=': >"$1/etc/apt/sources.list"' \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --dpkgopt='path-exclude=/usr/share/man/*' bookworm "$work/layer.tar" "deb [trusted=yes] $(mirror bookworm) bookworm main" >&2
cat >"$work/config.json" <<JSON
{"architecture": "amd64", "os": "linux", "config": {"Cmd": ["/sbin/init"], "StopSignal": "SIGRTMIN+3"},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d ' ' -f 1)"]}}
JSON
echo '[{"Config": "config.json", "RepoTags": ["debian:latest"], "Layers": ["layer.tar"]}]' >"$work/manifest.json"
tar --create --file "$out/debian.tar" --directory "$work" config.json layer.tar manifest.json
printf '%s\n' "$stamp" >"$out/.stamp"
