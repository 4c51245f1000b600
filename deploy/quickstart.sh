#!/usr/bin/env bash
# Sets up a fresh machine, starts a cluster on it and forks a running VM. Skips the steps that are already done.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/quickstart.sh [--dir DIR] [--nodes N] [--base-port PORT]

Starts a cluster on this machine and forks a running VM. Skips the steps that are already done:
  1. installs missing packages (deploy/deps.sh; needs root if any are missing)
  2. builds fpagent
  3. meanwhile builds the tiny guest image in .local/image/tiny (deploy/build-image.sh)
  4. starts a cluster of three agents with HTTP gateways (deploy/local-cluster.sh up --http)
  5. imports the image as `tiny` and creates the VM `parent` on node 2, with requests to node 1
  6. forks the VM three times, with a request to node 3. Each run of this script adds three forks

Then shows the nodes, the tree of VMs, how long the fork took, and a link to the web console. The options
are passed to deploy/local-cluster.sh, whose --help describes them.
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
esac
cluster=("$repo/deploy/local-cluster.sh")
options=("$@")

"$repo/deploy/deps.sh"
hash -r
image=$repo/.local/image/tiny
log=$(mktemp)
say "building fpagent and the guest image: takes minutes the first time, then seconds"
# At the same time, because large crates keep only one processor busy. Job control gives the build of the image a process
# group of its own, which can be ended as a whole.
set -m
"$repo/deploy/build-image.sh" tiny "$image" >"$log" 2>&1 </dev/null &
builder=$!
set +m
trap 'kill -- -"$builder" 2>/dev/null || true; rm -f "$log"' EXIT
trap 'exit 130' INT TERM
find_fpagent
say "fpagent is built"
if ! wait "$builder"; then
    cat "$log" >&2
    die "the guest image could not be built; the lines above say why"
fi
say "the guest image is built"
trap - EXIT
rm -f "$log"
export FPAGENT=$fpagent
gateway=(--http)
case "$("${cluster[@]}" env "${options[@]}" 2>/dev/null || true)" in
    "") ;;
    *FORKYPIG_URL=*) gateway=() ;; # keeps the choice between HTTP and TLS
    *) "${cluster[@]}" down "${options[@]}" ;; # agents get a gateway only when they start; their VMs keep running
esac
"${cluster[@]}" up "${gateway[@]}" "${options[@]}"
eval "$("${cluster[@]}" env "${options[@]}")"
read -r -a addresses <<<"$FPAGENT_NODES"
last=${#addresses[@]}

# Runs fpagent as an administrator, with requests to node $1 over the network.
through() {
    local n=$1
    shift
    FPAGENT_ADDR=${addresses[n - 1]} "$fpagent" "$@"
}

has() { # image|vm NAME
    through 1 "$1" ls -o json | json_strings name | grep -Fx -- "$2" >/dev/null
}

if ! has image tiny; then
    say "importing the image"
    # shellcheck disable=SC1091
    . "$image/image.env"
    through 1 image import tiny --kernel "$image/vmlinuz" --initrd "$image/initrd" --cmdline "$CMDLINE fp.pulse" \
        --disk "$image/disk.qcow2" --ready-line "$READY_LINE" >&2
fi

if ! has vm parent; then
    home=$([ "$last" -ge 2 ] && echo node2 || echo node1)
    say "creating the VM parent on $home and waiting until it has booted"
    through 1 vm create parent --image tiny --memory 256M --node "$home" --wait >&2
fi
state=$(through 1 vm show parent -o json | json_strings state | head -n 1)
case "$state" in
    running) ;;
    stopped | failed)
        say "starting parent, which is $state"
        through 1 vm start parent >&2
        ;;
    paused) through 1 vm resume parent >&2 ;;
    *) die "parent is ${state:-missing}; \`fpagent vm show parent\` shows details" ;;
esac

say "forking parent three times, with a request to node $last"
answer=$(through "$last" fork parent -n 3 -o json)

printf '\nfpagent node ls\n'
through 1 node ls -o table
printf '\nfpagent tree\n'
through 1 tree
printf '\nDuration of the fork, in milliseconds:\n'
# The answer is one JSON object: pauseMs comes first, then name and runningMs of each child.
grep -oE '"(pauseMs|name|runningMs|error)": *("[^"]*"|[0-9.]+)' <<<"$answer" | tr -d '" ' | awk -F: '
    $1 == "pauseMs" { printf "  %-14s was paused for %s\n", "parent", $2 }
    $1 == "name" { child = $2 }
    $1 == "runningMs" { printf "  %-14s was running %s after the request\n", child, $2 }
    $1 == "error" && $2 != "" { printf "  %-14s failed: %s\n", child, $2 }'

cat <<NEXT

Next steps:
  export PATH="$(dirname "$fpagent"):\$PATH"
  eval "\$(deploy/local-cluster.sh env ${options[*]})"
  fpagent vm ls                       list the VMs and their nodes
  fpagent top                         watch the hosts and the tree
  fpagent logs parent                 show its console; each fork prints different pulse records
  fpagent fork parent -n 5            create five more forks; a fork can be forked, too
  fpagent snapshot create parent s1   create a snapshot to fork from later
  fpagent doctor --boot --guest $image    check this host
The HTTP gateway is at $FORKYPIG_URL; docs/e2b.md shows how E2B's clients use it.
To stop:
  deploy/local-cluster.sh down        stop the agents; the VMs keep running
  deploy/local-cluster.sh down --vms  stop everything; then \`rm -r .local\` deletes all files
NEXT

printf '\nThe web console (`fpagent open` prints another link):\n'
through 1 open
