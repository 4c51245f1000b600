#!/usr/bin/env bash
# Builds the container image of a node from the Debian package.
. "$(dirname "$0")/../lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/docker/build.sh DEB FILE

Builds deploy/docker/Containerfile with the package DEB (deploy/package.sh), and writes the image to FILE, for
`docker load`. Its name is localhost/forkypig. Needs root, but neither
Docker nor a registry: the base is a minimal Debian 13 from this machine's mirror.
USAGE
}

case "${1:-}" in -h | --help) usage; exit 0 ;; esac
[ $# = 2 ] || { usage >&2; exit 2; }
has_capability SYS_ADMIN || die "buildah needs root with CAP_SYS_ADMIN: use sudo, or start the container with --privileged"
version=$(dpkg-deb --field "$1" Version)
"$repo/deploy/deps.sh" --release

work=$(mktemp -d /var/tmp/forkypig-docker.XXXXXX)
trap 'rm -rf --one-file-system "$work"' EXIT
trap 'exit 130' INT TERM
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)

say "making the base image"
container=$("${buildah[@]}" from scratch)
mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io --dpkgopt=path-exclude=/usr/share/{info,locale,man}/'*' \
    --customize-hook='truncate -s 0 "$1"/etc/hostname "$1"/etc/resolv.conf' \
    trixie "$("${buildah[@]}" mount "$container")" "$(mirror trixie)" \
    "deb http://deb.debian.org/debian-security trixie-security main"
"${buildah[@]}" commit --quiet --rm "$container" base >/dev/null

say "building the container image"
install -D -m 644 "$1" "$work/context/fpagent_$version.deb"
"${buildah[@]}" build --quiet --isolation chroot --pull=never --format docker --build-arg BASE=localhost/base \
    --file "$repo/deploy/docker/Containerfile" --tag forkypig "$work/context" >&2
"${buildah[@]}" push --quiet forkypig "docker-archive:$work/image.tar:localhost/forkypig:latest"

gzip --no-name <"$work/image.tar" >"$2"
say "$2: $(du -h "$2" | cut -f 1)"
