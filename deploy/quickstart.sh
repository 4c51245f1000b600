#!/usr/bin/env bash
# Sets up a fresh machine, starts a cluster on it and forks a running VM. Skips the steps that are already done.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/quickstart.sh [--release FILES] [--dir DIR] [--nodes N] [--base-port PORT]

Starts a cluster on this machine and forks a running VM. Skips the steps that are already done:
  1. installs missing packages (deploy/deps.sh)
  2. builds fpagent, and meanwhile the tiny guest image in .local/image/tiny (deploy/build-image.sh)
  3. starts a cluster of three agents with HTTP gateways (deploy/local-cluster.sh up --http)
  4. runs `fpagent quickstart` through node 3. That imports the image as `tiny`, creates the VM `parent` on
     node 2, and forks it three times. Each run of this script adds three forks

Then prints the next steps, and a link to the web console. Needs root. After sudo, the calling user
administers the cluster without it, which is as powerful as root.

Options:
  --release FILES   build nothing, and use a release: its archive, its Debian package, or a directory with one of
                    them. Checks the file if a SHA256SUMS lies beside it, and unpacks it in .local/release.
                    deploy/local-cluster.sh then uses that program, until this script runs without the option

The other options are passed to deploy/local-cluster.sh, whose --help describes them.
USAGE
}

typed=("$@") release='' options=()
while [ $# -gt 0 ]; do
    case $1 in
        -h | --help) usage; exit 0 ;;
        --release) release=${2:?--release needs a file or a directory}; shift ;;
        *) options+=("$1") ;;
    esac
    shift
done
require_agent_host "${typed[@]}"
cluster=$repo/deploy/local-cluster.sh

# Ends the builds that still run.
end_builds() {
    local group
    for group in $(jobs -pr); do kill -- "-$group" 2>/dev/null || true; done
    return_build_to_owner
}

# Sets `fpagent`, and builds the guest image.
build() {
    local builds
    "$repo/deploy/deps.sh"
    hash -r
    say "building fpagent and the guest image: takes minutes the first time, then seconds"

    # At the same time, because large crates keep only one processor busy. Job control gives each build a process group of
    # its own, which can be ended as a whole. The first one that fails ends this script.
    trap end_builds EXIT
    trap 'exit 130' INT TERM
    trap 'die "a build has failed; the lines above say why"' USR1
    set -m
    { "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny" || kill -USR1 $$; } </dev/null &
    builds=($!)
    { [ -n "${FPAGENT:-}" ] || cargo_build dev || kill -USR1 $$; } </dev/null &
    builds+=($!)
    set +m
    wait "${builds[@]}"

    find_fpagent built
    rm -rf "$unpacked_release"
}

# Prints the path of the archive or the package that --release means.
release_file() {
    local files
    [ -e "$release" ] || die "$release does not exist"
    [ -d "$release" ] || { realpath "$release" && return; }

    shopt -s nullglob
    files=("$release"/fpagent-*.tar.xz)
    [ ${#files[@]} != 0 ] || files=("$release"/fpagent_*.deb)
    [ ${#files[@]} != 0 ] || die "$release has no fpagent-*.tar.xz and no fpagent_*.deb"
    [ ${#files[@]} = 1 ] || die "$release has several releases; name one of ${files[*]}"
    realpath "${files[0]}"
}

# Sets `fpagent`.
unpack_release() {
    local file sum sums new=$unpacked_release.new
    file=$(release_file)
    sum=$(sha256sum <"$file" | cut -d ' ' -f 1)
    sums=${file%/*}/SHA256SUMS
    [ ! -e "$sums" ] || grep -qi "$sum" "$sums" || die "$sums lacks the checksum of $file; download both again"
    "$repo/deploy/deps.sh" --run

    fpagent=$unpacked_release/usr/bin/fpagent
    [ "$(cat "$unpacked_release/.stamp" 2>/dev/null)" != "$sum" ] || return 0

    say "unpacking $file"
    rm -rf "$new"
    mkdir -p "$new"
    case $file in
        *.deb) dpkg-deb --extract "$file" "$new" ;;
        *) tar --extract --file "$file" --directory "$new" --strip-components 1 ;;
    esac || die "$file is neither the archive nor the package of a release"
    "$new/usr/bin/fpagent" quickstart --help >/dev/null || die "$file has no fpagent of version 0.5.0 or newer that runs here"

    printf '%s\n' "$sum" >"$new/.stamp"
    rm -rf "$unpacked_release"
    mv "$new" "$unpacked_release"
}

if [ -n "$release" ]; then unpack_release; else build; fi
export FPAGENT=$fpagent

gateway=(--http)
case "$("$cluster" env "${options[@]}" 2>/dev/null || true)" in
    "") ;;
    *FORKYPIG_URL=*) gateway=() ;; # keeps the choice between HTTP and TLS
    *) "$cluster" down "${options[@]}" ;; # agents get a gateway only when they start; their VMs keep running
esac
"$cluster" up "${gateway[@]}" "${options[@]}"
eval "$("$cluster" env "${options[@]}")"

# Any node answers any request, so the last one is asked, over the network.
read -r -a addresses <<<"$FPAGENT_NODES"
home=node$((${#addresses[@]} >= 2 ? 2 : 1))
FPAGENT_ADDR=${addresses[-1]} "$fpagent" quickstart --node "$home"

script=$(printf %q "$(dirname "$0")/local-cluster.sh") sudo=${SUDO_UID:+sudo } arguments=''
[ ${#options[@]} = 0 ] || arguments=$(printf ' %q' "${options[@]}")
cat <<NEXT

To use these commands, first run:
  export PATH="$(dirname "$fpagent"):\$PATH"
  eval "\$($script env$arguments)"
To stop:
  $sudo$script down$arguments        stop the agents; the VMs keep running
  $sudo$script down$arguments --vms  stop everything; then \`${sudo}rm -r .local\` deletes all files

NEXT
"$fpagent" open
