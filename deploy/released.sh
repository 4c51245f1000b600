#!/usr/bin/env bash
# Checks the promises to users of the newest release: its data opens, its VMs keep running, and its commands work.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/released.sh build
       deploy/released.sh check

The newest release is the first commit that CHANGELOG.md names.

Commands:
  build   builds the release's agent from its commit, unless it exists, and prints the directory in which it is kept.
          Takes 5 to 15 minutes, once. Needs the repository's history
  check   lets the release start VMs and store all that it can, and then replaces its agent by today's. Compares what
          the guests have written. Also tries each command and option of the release. Needs root

Examples:
  deploy/released.sh check
  FP_RELEASED=/srv/releases deploy/released.sh check

Environment:
  FP_RELEASED   directory with COMMIT/fpagent.zst (default: ../shared/released beside the repository if that
                exists, or else .local/released in it)
  FPAGENT       the agent to check (default: the development build)
USAGE
}

case "$*" in
    -h | --help) usage; exit 0 ;;
    build | check) what=$1 ;;
    *) usage >&2; exit 2 ;;
esac
released=$(released_dir)
commit=$(grep -m 1 -oP '[Cc]ommit `\K[0-9a-f]{7}(?=`)' "$repo/CHANGELOG.md")

build() ( # COMMIT
    git -C "$repo" cat-file -e "$1^{commit}" 2>/dev/null || die "the repository lacks the commit $1: run git fetch --unshallow"
    say "building the release $1"
    source=$(mktemp -d /var/tmp/fpr.XXXXXX)
    trap 'rm -rf "$source"' EXIT
    git -C "$repo" archive "$1" | tar -x -C "$source"

    cd "$source" || exit
    env -u RUSTC_WORKSPACE_WRAPPER CARGO_TARGET_DIR="$source/target" CARGO_PROFILE_DEV_DEBUG=false \
        cargo build --quiet --locked --bin fpagent
    mkdir -p "$released/$1"
    zstd -qf target/debug/fpagent -o "$released/$1/new.zst"
    mv "$released/$1/new.zst" "$released/$1/fpagent.zst"
)

# Prints each command of an agent, followed by each of its options.
options_of() { # AGENT COMMAND...
    local help name
    help=$("$@" --help)
    grep -oP '^ {2,6}(-\w, )?\K--[\w-]+' <<<"$help" | sed "s/^/${*:2} /"
    for name in $(sed -n '/^Commands:/,/^$/p' <<<"$help" | grep -oP '^  \K[a-z-]+' | grep -vx help); do
        options_of "$@" "$name"
    done
}

check_options() {
    local words
    while read -ra words; do
        # With --help, nothing is carried out. An option that needs a value complains of that instead.
        ! "$fpagent" "${words[@]}" --help 2>&1 </dev/null | grep -E 'unexpected argument|unrecognized subcommand' ||
            die "today's agent refuses: ${words[*]}"
    done <"$work/options"
}

fp() { "$agent" "$@" --timeout 5m >/dev/null; }
write() { "$agent" exec "$1" --timeout 2m -- sh -c "echo $3 >>$2; sync"; } # VM FILE WORD
expect() { # VM FILE WORDS
    local found
    found=$("$agent" exec "$1" --timeout 2m -e FORKYPIG_STEP= -- cat "$2" | xargs)
    [ "$found" = "$3" ] || die "$2 in $1 has '$found' instead of '$3'"
}

start_agent() { # AGENT
    agent=$1
    "$agent" run --data-dir "$work/data" --socket "$work/socket" >>"$work/log" 2>&1 &
    pid=$!
    for _ in $(seq 120); do
        ! "$agent" node ls -o json 2>/dev/null | grep -E '"state": *"online"' >/dev/null || return 0
        sleep 0.5
    done
    die "the agent does not start: $(tail -n 5 "$work/log")"
}

# /run is in a guest's memory, and /root on its disk.
store() {
    . "$image/image.env"
    fp image import tiny --kernel "$image/vmlinuz" --initrd "$image/initrd" --disk "$image/disk.qcow2" \
        --cmdline "$CMDLINE" --ready-line "$READY_LINE"
    fp vm create running --image tiny --wait
    write running /run/note parent
    fp snapshot create running gold
    for vm in suspended stopped; do fp fork @gold --name $vm; done
    write running /run/note running
    write suspended /run/note suspended
    write stopped /root/note stopped
    fp vm suspend suspended
    fp vm stop stopped --force
    fp quota set ann --vms 3

    fp snapshot export gold "$work/gold.fps"

    fp volume create shared
    fp fork @gold --name mounted --volume /data=shared
    write mounted /data/note volume

    fp fork @gold --name stepped --checkpoints
    for word in one two; do write stepped /run/note $word; done
    fp undo stepped

    mkdir "$work/store"
    fp store set "$work/store" --key-file "$work/store.key"
    fp store sync
}

compare() {
    expect running /run/note 'parent running'
    fp fork running --name child
    expect child /run/note 'parent running'
    fp fork @gold --name again
    expect again /run/note parent
    fp vm resume suspended
    expect suspended /run/note 'parent suspended'
    fp vm start stopped --wait
    expect stopped /root/note stopped
    "$agent" quota show ann -o json | tr -d ' \n' | grep -F '"quota":{"vms":3' >/dev/null || die "the quota is gone"

    fp snapshot import "$work/gold.fps" --name imported
    fp fork @imported --name imported
    expect imported /run/note parent
    expect mounted /data/note volume

    expect stepped /run/note 'parent one'
    fp undo stepped --redo
    expect stepped /run/note 'parent one two'
    fp store check --read-data
}

# VMs and the servers of volumes outlive their agent.
clean_up() {
    if [ -n "$pid" ]; then
        "$agent" vm ls -o table | awk 'NR > 1 { print $1 }' | xargs -r "$agent" vm rm --force >/dev/null || true
        ! "$agent" volume rm shared --force >/dev/null 2>&1 || sleep 3
        kill "$pid" && wait "$pid" || true
    fi
    rm -rf "$work"
}

check() ( # COMMIT
    work=$(mktemp -d /var/tmp/fpr.XXXXXX) pid=''
    chmod 711 "$work"
    trap clean_up EXIT
    export FPAGENT_ADDR=unix://$work/socket
    unset FPAGENT_CERTS
    zstd -dq "$released/$1/fpagent.zst" -o "$work/fpagent"
    chmod 755 "$work/fpagent"

    options_of "$work/fpagent" | sort -u >"$work/options"
    check_options

    "$work/fpagent" init --data-dir "$work/data" --name host --listen "127.0.0.1:$((19000 + RANDOM % 800))" >/dev/null
    start_agent "$work/fpagent"
    store
    kill "$pid" && wait "$pid"
    start_agent "$fpagent"
    compare
    say "all that $1 has stored is there, its VMs have kept running, and its $(wc -l <"$work/options") options are accepted"
)

[ -e "$released/$commit/fpagent.zst" ] || build "$commit"
if [ "$what" = build ]; then
    printf '%s\n' "$released"
    exit
fi

find_fpagent built
image=$repo/.local/image/tiny
"$repo/deploy/build-image.sh" tiny "$image"
check "$commit"
