#!/usr/bin/env bash
# Builds container images with programs that need a real kernel.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-container.sh OUT_DIR

Builds images of Debian for tests, as `docker save` would write them. Does nothing if they are up to date.
Needs root, and takes a few minutes.

Files in OUT_DIR:
  debian.tar   with Docker, Node.js, Python and git. Its entry point is systemd, and its apt has no sources
  docker.tar   Debian 13 with Docker and Compose, in place of debian:13 for Compose projects
  small.tar    only busybox, bash and install, and the user `user`
  postgres.tar busybox and bash with PostgreSQL, an empty database, and the user `postgres`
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
work=$(mktemp -d /var/tmp/fpc.XXXXXX)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# Writes an image whose only layer is what COMMAND leaves in $work/layer.tar. Does nothing if it is up to date.
image() { # FILE CONFIG COMMAND...
    local stamp
    stamp=$({ declare -f image "$3" && printf '%s\n' "$@"; } | sha256sum)
    [ "$(cat "$out/.$1.stamp" 2>/dev/null)" != "$stamp" ] || return 0

    say "building $1"
    "${@:3}"
    cat >"$work/config.json" <<JSON
{"architecture": "amd64", "os": "linux", "config": $2,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d ' ' -f 1)"]}}
JSON
    echo '[{"Config": "config.json", "RepoTags": ["debian:latest"], "Layers": ["layer.tar"]}]' >"$work/manifest.json"
    tar --create --file "$out/$1" --directory "$work" config.json layer.tar manifest.json
    printf '%s\n' "$stamp" >"$out/.$1.stamp"
}

debian() { # SUITE PACKAGES
    mmdebstrap --quiet --variant=essential --include="$2" --customize-hook=': >"$1/etc/apt/sources.list"' \
        --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/man/*' --aptopt='Acquire::Check-Valid-Until "false"' \
        "$1" "$work/layer.tar" "deb [trusted=yes] $(mirror "$1") $1 main" >&2
}

# Takes only busybox, bash and the named files from Debian 12, with their libraries. An emulated Docker needs minutes to load
# a whole system.
few_files() { # PATH...
    local all=$work/all root=$work/root libraries
    [ -d "$all" ] || mmdebstrap --quiet --variant=extract --include=bash,busybox,coreutils,libc-bin,postgresql-15 bookworm "$all" \
        "deb [trusted=yes] $(mirror bookworm) bookworm main" >&2
    rm -rf "$root"
    mkdir -p "$root"/{etc,root,tmp,usr/bin} "$root"/home/{postgres,user}

    libraries=$(chroot "$all" bash /usr/bin/ldd /bin/bash /bin/busybox "$@" 2>/dev/null | grep -oP '/\S+(?= \(0x)' | sort -u) || true
    # shellcheck disable=SC2086 # these paths have no spaces
    chroot "$all" busybox tar -ch /bin/bash /bin/busybox "$@" $libraries 2>/dev/null | tar -x -C "$root"
    chroot "$root" /bin/busybox --install -s /usr/bin
    ln -s busybox "$root/bin/sh"

    printf '%s\n' root:x:0:0::/root:/bin/bash postgres:x:70:70::/home/postgres:/bin/sh user:x:1000:1000::/home/user:/bin/bash \
        >"$root/etc/passwd"
    printf '%s\n' root:x:0: postgres:x:70: user:x:1000: >"$root/etc/group"
    chmod 1777 "$root/tmp"
    chown 70:70 "$root/home/postgres"
    chown 1000:1000 "$root/home/user"

    # In an emulated guest, initdb would take minutes of each test.
    if [ -x "$root$postgres/bin/initdb" ]; then
        install -D -m 666 /dev/null "$root/dev/null"
        chroot --userspec=70:70 "$root" env -i "$postgres/bin/initdb" --auth trust --no-sync --wal-segsize 1 "$database" \
            &>"$work/initdb.log" || die "initdb failed: $(<"$work/initdb.log")"
        echo 'host all all all trust' >>"$root$database/pg_hba.conf"
        rm -r "${root:?}/dev"
    fi
    tar --create --numeric-owner --file "$work/layer.tar" --directory "$root" .
}

image debian.tar '{"Cmd": ["/sbin/init"], "StopSignal": "SIGRTMIN+3"}' \
    debian bookworm systemd-sysv,docker.io,nodejs,python3,python3-numpy,python3-pip,procps,curl,git,sudo,apt
image desktop.tar '{"Cmd": ["bash"]}' debian bookworm "$(paste -sd , "$desktop_packages")"
image docker.tar '{"Cmd": ["bash"]}' debian trixie ca-certificates,docker-buildx,docker-cli,docker-compose,docker.io

postgres=/usr/lib/postgresql/15 database=/home/postgres/data
image small.tar '{"Cmd": ["bash"]}' few_files /usr/bin/install
image postgres.tar '{"User": "postgres", "Env": ["PATH='$postgres'/bin:/usr/bin:/bin", "PGDATA='$database'"]}' \
    few_files $postgres/bin/{initdb,pg_isready,postgres,psql} $postgres/lib/{dict_snowball,plpgsql}.so /usr/share/postgresql
