#!/usr/bin/env bash
# Builds container images with programs that need a real kernel.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-container.sh OUT_DIR

Builds images of Debian 12 for tests, as `docker save` would write them. Does nothing if they are up to date.
Needs root, and takes a few minutes.

Files in OUT_DIR:
  debian.tar   with Docker, Node.js, Python and git. Its entry point is systemd, and its apt has no sources
  desktop.tar  with the packages of deploy/templates/desktop, as the base for that template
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
desktop_packages=$repo/deploy/templates/desktop/packages.txt
stamp=$(cat "$0" "$desktop_packages" | sha256sum)
[ "$(cat "$out/.stamp" 2>/dev/null)" != "$stamp" ] || { say "the images in $out are up to date"; exit 0; }
work=$(mktemp -d /var/tmp/fpc.XXXXXX)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

build() { # FILE PACKAGES CONFIG
    mmdebstrap --quiet --variant=essential --include="$2" --customize-hook=': >"$1/etc/apt/sources.list"' \
        --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/man/*' bookworm "$work/layer.tar" "deb [trusted=yes] $(mirror bookworm) bookworm main" >&2
    cat >"$work/config.json" <<JSON
{"architecture": "amd64", "os": "linux", "config": $3,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d ' ' -f 1)"]}}
JSON
    echo '[{"Config": "config.json", "RepoTags": ["debian:latest"], "Layers": ["layer.tar"]}]' >"$work/manifest.json"
    tar --create --file "$out/$1" --directory "$work" config.json layer.tar manifest.json
}

say "installing Debian with Docker"
build debian.tar systemd-sysv,docker.io,nodejs,python3,python3-pip,procps,curl,git,sudo,apt \
    '{"Cmd": ["/sbin/init"], "StopSignal": "SIGRTMIN+3"}'
say "installing Debian with a desktop"
build desktop.tar "$(paste -sd , "$desktop_packages")" '{"Cmd": ["bash"]}'
printf '%s\n' "$stamp" >"$out/.stamp"
