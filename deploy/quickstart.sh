#!/usr/bin/env bash
# Sets up a fresh machine, starts a cluster on it and forks a running VM. Skips the steps that are already done.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/quickstart.sh [--release FILES] [--dir DIR] [--nodes N] [--base-port PORT]

Starts a cluster on this machine and forks a running VM. Skips the steps that are already done:
  1. installs missing packages (deploy/deps.sh; needs root if any are missing)
  2. builds fpagent, and meanwhile the tiny guest image in .local/image/tiny (deploy/build-image.sh)
  3. starts a cluster of three agents with HTTP gateways (deploy/local-cluster.sh up --http)
  4. runs `fpagent quickstart` through node 3. That imports the image as `tiny`, creates the VM `parent` on
     node 2, and forks it three times. Each run of this script adds three forks

Then prints the next steps, and a link to the web console.

Options:
  --release FILES   build nothing, and use a release: its archive, its Debian package, or a folder with one of
                    them. Checks the file if a SHA256SUMS lies beside it, and unpacks it in .local/release.
                    deploy/local-cluster.sh then uses that program, until this script runs without the option

The other options are passed to deploy/local-cluster.sh, whose --help describes them.
USAGE
}

release='' options=()
while [ $# -gt 0 ]; do
    case $1 in
        -h | --help) usage; exit 0 ;;
        --release) release=${2:?--release needs a file or a folder}; shift ;;
        *) options+=("$1") ;;
    esac
    shift
done
cluster=$repo/deploy/local-cluster.sh

# Sets `fpagent`, and builds the guest image.
build() {
    local log builder
    "$repo/deploy/deps.sh"
    hash -r
    log=$(mktemp)
    say "building fpagent and the guest image: takes minutes the first time, then seconds"

    # At the same time, because large crates keep only one processor busy. Job control gives the build of the image a process
    # group of its own, which can be ended as a whole.
    set -m
    "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny" >"$log" 2>&1 </dev/null &
    builder=$!
    set +m
    # shellcheck disable=SC2064 # the variables are local
    trap "kill -- -$builder 2>/dev/null || true; rm -f '$log'" EXIT
    trap 'exit 130' INT TERM
    find_fpagent
    say "fpagent is built"

    if ! wait "$builder"; then
        cat "$log" >&2
        die "the guest image could not be built; the lines above say why"
    fi
    say "the guest image is built"
    trap - EXIT
    rm -rf "$log" "$unpacked_release"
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

cat <<NEXT

To use these commands, first run:
  export PATH="$(dirname "$fpagent"):\$PATH"
  eval "\$(deploy/local-cluster.sh env ${options[*]})"
To stop:
  deploy/local-cluster.sh down        stop the agents; the VMs keep running
  deploy/local-cluster.sh down --vms  stop everything; then \`rm -r .local\` deletes all files

NEXT
"$fpagent" open
