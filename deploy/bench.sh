#!/usr/bin/env bash
# Measures what forks and the replicated state cost on this machine.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/bench.sh [--quick] [--only WORD] [--out DIR] [--prototypes DIR]
       deploy/bench.sh raft|state|store|planner|hosts|bucket [--quick] [--out DIR]
       deploy/bench.sh kvm [--quick] [--only PRODUCTS] [--again] [--out DIR]
       deploy/bench.sh work [--only SCENARIO] [--out DIR]
       deploy/bench.sh archives [--out DIR]
       deploy/bench.sh rates [--out DIR]
       deploy/bench.sh sizes [--out DIR]
       deploy/bench.sh failover
       deploy/bench.sh http [--quick]
       deploy/bench.sh soak [--quick] [--at-once N] [--interval SECONDS] [--out DIR]
       deploy/bench.sh paused [--quick] [--out DIR]
       deploy/bench.sh desktop [--out DIR]
       deploy/bench.sh trials [--out DIR]
       deploy/bench.sh volumes [--out DIR]
       deploy/bench.sh egress --beside PROGRAM [--out DIR]
       deploy/bench.sh start --beside PROGRAM [--beside-images DIR] [--only IMAGE] [--out DIR]

Measures what forks and the replicated state cost on this machine. First installs missing packages
(deploy/deps.sh) and builds the optimized agent. Nothing else should run on the machine meanwhile.
docs/benchmarks.md explains the results.

Without a command, runs `fpagent bench` with several sizes of guests on a cluster of three agents. Also
measures chains of forks, ready forks and a thousand forks, beside a bare QEMU process that loads the same
files, and QEMU's own migration to a file. Prints a table and writes DIR/bench.json and DIR/bench.svg.
Takes about half an hour. To measure an existing cluster, use `fpagent bench` itself.

Commands:
  raft               compares writes with Debian's etcd: three members each, on the same disk and with
                     TLS, with 1 writer and with 64 writers; about two minutes
  state              measures a cluster with 10,000 simulated VMs: `vm ls`, the time to commit a fork
                     compared with a cluster of ten VMs, an agent's memory, the time until a new node is
                     in sync, and a restart; about two minutes
  store              measures the disk space that the writes of a day take, made as fast as possible;
                     about ten minutes
  planner            measures how long it takes to choose nodes for 1,000 forks, in a simulated cluster of
                     1,000 nodes with 100,000 VMs; 600 decisions
  hosts              measures forks onto other hosts over links of 1 Gbit/s and 100 Mbit/s: onto a host
                     that has no data of the VM yet, and onto one that has its base. Compares them with
                     QEMU's postcopy migration. Uses three agents in network namespaces; about six minutes
  bucket             resumes a Debian sandbox with 1 GiB in use on an empty node, from SeaweedFS with 30 ms of
                     delay. Compares that with a local resume, and pauses with and without copies; about five
                     minutes, and 8 GB of disk
  kvm                compares forks and snapshots of a guest that writes to its memory with those of
                     microsandbox and smolvm, which pip installs in .local/peers. Makes three passes in
                     changing order, or one with --quick. Needs root. On a machine without KVM, all run in an
                     emulated host (deploy/test-hosts.sh), where only ratios mean anything. Keeps each pass
                     in DIR/kvm, and measures only those that are missing or whose program has changed.
                     Writes DIR/kvm.md and kvm.svg. With three passes of all products, also writes the tables
                     of docs/benchmarks.md and the README's chart
  work               measures busy guests on one node: a Debian guest that runs six
                     commands (job), the first fork with 6 GiB in use (first), a guest that writes 100 MiB/s
                     (writer), and 200 snapshots (history); about 20 minutes. Only prints the results
  archives           pushes a guest with PostgreSQL to another cluster, compares export and import with zstd, and
                     times `diff` of 100,000 files; about 20 minutes. Only prints the results
  rates              measures what a guest reaches under limits on its disk and network, and its pause in a
                     capture. Fails if a rate is not within a fifth of its limit; about six minutes
  sizes              compares forks of templates with and without maxima, and forks of another size; about five
                     minutes. Only prints the results
  failover           measures how long writes are interrupted when an agent fails: kills the leader 30
                     times and stops a follower for 5 s 10 times, with three agents in network namespaces;
                     about four minutes. Only prints the results
  http               measures the HTTP gateway: E2B's client beside fpagent, transfers of 1 GiB, requests to
                     a guest, waking, and tests with PostgreSQL; about ten minutes. Only prints the results
  soak               runs episodes with E2B's client on three nodes for 45 minutes, after a warm-up, and kills
                     agents in the second half. Fails if a call fails or a resource has grown by a tenth. With
                     --quick, runs for two minutes and does not compare resources. Copies the agents' logs to DIR
  paused             compares creates and changes on a node with 10,000 paused sandboxes (--quick: 500) and with
                     none; about half an hour, and 2 GB of disk. Copies the agent's log to DIR
  desktop            compares forks and resets of deploy/templates/desktop with its boot and with QEMU's loadvm,
                     and measures what a screen costs; about 15 minutes. Only prints the results
  trials             compares a further trial of Harbor with a start of its Compose project, and with one through
                     Harbor's adapter for E2B; about ten minutes. Only prints the results
  volumes            compares large and small files in a volume and on a Debian guest's own disk; about five
                     minutes. Only prints the results
  egress             measures the egress proxy's memory with 1,000 VMs and 10,000 connections, and compares forks
                     and a guest's throughput with another fpagent; about five minutes. Only prints the results
  start              compares a fork and its first commands with those of another fpagent, and 100 paused forks
                     also with 100 starts of an empty QEMU; about eight minutes. Only prints the results

The other commands add their results to DIR/bench.json and keep what it already contains.

Options:
  --quick            measure fewer rounds; without a command, this takes about five minutes
  --only WORD        run only the scenarios with WORD in their name or settings. Names: repeated, deep,
                     ready, inside, burst, many, yardstick
  --only PRODUCTS    with kvm: measure only these of fp (Forky Pig), msb (microsandbox) and smol (smolvm),
                     separated by commas
  --again            with kvm: first discard the earlier passes of these products
  --only SCENARIO    with work: run only this one of job, first, writer and history
  --only IMAGE       with start: measure only tiny or debian
  --beside-images DIR
                     with start: the other program's own images tiny and debian (default: this program's)
  --at-once N        with soak: the most episodes at once (default: 12)
  --interval SECONDS with soak: the least time between the starts of two episodes (default: 0)
  --out DIR          write the results to DIR (default: target/bench)
  --prototypes DIR   also run the prototypes fork_floor.py and tracked_capture.py in DIR
                     (default: ../shared/prototypes, if it exists)

Environment:
  FP_PROFILE         Cargo's profile (default: dist, as in packages)
  FPAGENT            the agent's program to measure (default: the one that is built). With it, kvm installs no
                     system packages and builds nothing with Cargo: it uses the tiny image as it is
  FP_TEST_IMAGE      with kvm: the folder of the tiny image (default: .local/image/tiny)
  FP_CLOCK           the clock of kvm's emulated host. With `instructions` (default), a second is 10^9
                     instructions: times depend little on this machine's load, but page faults and VM exits
                     count too little. With `real`, smolvm exceeds its time limit for a boot
USAGE
}

# Adds the products of a comma-separated list to `products`, each only once.
select_products() { # LIST
    local names name
    IFS=, read -ra names <<<"$1"
    for name in "${names[@]}"; do
        [[ $name =~ ^(fp|msb|smol)$ ]] || die "there is no product '$name'; choose from fp, msb and smol"
        [[ " ${products[*]} " == *" $name "* ]] || products+=("$name")
    done
}

what=forks
case ${1:-} in
    raft | state | store | planner | hosts | bucket | kvm | work | failover | http | rates | sizes | egress | archives | soak | paused | start | volumes | desktop | trials)
        what=$1; shift ;;
esac
mode=continue beside='' beside_images='' out='' prototypes='' arguments=() products=()
while [ $# -gt 0 ]; do
    case $what$1 in
        *-h | *--help) usage; exit 0 ;;
        failover*) usage >&2; exit 2 ;;
        work--quick | archives--quick | rates--quick | sizes--quick | start--quick | desktop--quick | trials--quick) usage >&2; exit 2 ;;
        *--quick) arguments+=(--quick) ;;
        *--out) out=${2:?--out needs a directory}; shift ;;
        forks--only | work--only | start--only) arguments+=(--only "${2:?--only needs a word}"); shift ;;
        soak--at-once | soak--interval) arguments+=("$1" "${2:?$1 needs a number}"); shift ;;
        egress--beside | start--beside) beside=${2:?--beside needs a program}; shift ;;
        start--beside-images) beside_images=${2:?--beside-images needs a directory}; shift ;;
        kvm--only) select_products "${2:?--only needs products}"; shift ;;
        kvm--again) mode=again ;;
        forks--prototypes) prototypes=${2:?--prototypes needs a directory}; shift ;;
        *) usage >&2; exit 2 ;;
    esac
    shift
done
out=${out:-$(target_dir)/bench}

# Sets `fpagent` and `bench`. Builds both at once: separate builds would compile the libraries twice, with other features.
build() { # [BENCHMARK]
    local profile=${FP_PROFILE:-dist} program=${1:-bench}
    say "building the agent and the benchmark"
    cargo build --profile "$profile" --package fpagent --package fp-bench --bin fpagent --bin "$program"
    mkdir -p "$out"
    FPAGENT=${FPAGENT:-$(target_dir)/$profile/fpagent} find_fpagent
    bench=$(target_dir)/$profile/$program
    say "measuring"
}

if [ "$what" = kvm ]; then
    passes=3
    [ ${#arguments[@]} = 0 ] || passes=1
    [ ${#products[@]} != 0 ] || products=(fp msb smol)
    exec "$repo/deploy/bench/kvm.sh" "$out" "$passes" "$mode" "${products[@]}"
fi

if [ "$what" = work ]; then
    "$repo/deploy/deps.sh" --test
    hash -r
    mkdir -p "$out/images"
    for image in tiny debian; do
        FP_PACKAGES="nodejs sqlite3" "$repo/deploy/build-image.sh" $image "$out/images/$image"
    done
    find_fpagent "${FP_PROFILE:-dist}"
    PYTHONPATH=$repo/tests/bench exec python3 -Bu -m work "$fpagent" "$out/images" "$out" "${arguments[@]}"
fi

if [ "$what" = archives ]; then
    "$repo/deploy/deps.sh" --test
    mkdir -p "$out/images"
    FP_PACKAGES=postgresql "$repo/deploy/build-image.sh" debian "$out/images/postgres"
    (cd "$out" && apt-get download -qq hello tree)
    find_fpagent "${FP_PROFILE:-dist}"
    PATH=$PATH:$repo/.local/docker-registry/usr/bin PYTHONPATH=$repo/tests/bench exec unshare --net \
        sh -c 'ip link set lo up && exec python3 -Bu -m work.archives "$@"' - "$fpagent" "$out/images/postgres" "$out"
fi

if [ "$what" = rates ]; then
    "$repo/deploy/deps.sh" --test
    mkdir -p "$out"
    images=$repo/.local/image
    for image in tiny debian; do "$repo/deploy/build-image.sh" $image "$images/$image"; done
    find_fpagent "${FP_PROFILE:-dist}"
    PYTHONPATH=$repo/tests/bench exec unshare --net sh -c 'ip link set lo up && exec python3 -Bu -m work.rates "$@"' - \
        "$fpagent" "$images" "$out"
fi

if [ "$what" = sizes ]; then
    mkdir -p "$out"
    "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny"
    find_fpagent "${FP_PROFILE:-dist}"
    PYTHONPATH=$repo/tests/bench exec unshare --net sh -c 'ip link set lo up && exec python3 -Bu -m work.sizes "$@"' - \
        "$fpagent" "$repo/.local/image/tiny" "$out"
fi

if [ "$what" = volumes ]; then
    "$repo/deploy/deps.sh" --test
    "$repo/deploy/build-image.sh" debian "$repo/.local/image/debian"
    find_fpagent "${FP_PROFILE:-dist}"

    mkdir -p "$out"
    PYTHONPATH=$repo/tests/bench exec python3 -Bu -m work.volumes "$fpagent" "$repo/.local/image/debian" "$out"
fi

if [ "$what" = egress ]; then
    [ -n "$beside" ] || die "name the fpagent to compare with: --beside PROGRAM"
    mkdir -p "$out"
    "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny"
    find_fpagent "${FP_PROFILE:-dist}"
    PYTHONPATH=$repo/tests/bench exec unshare --net sh -c 'ip link set lo up && exec python3 -Bu -m work.egress "$@"' - \
        "$fpagent" "$beside" "$repo/.local/image/tiny" "$out"
fi

if [ "$what" = start ]; then
    [ -n "$beside" ] || die "name the fpagent to compare with: --beside PROGRAM"
    "$repo/deploy/deps.sh" --test
    images=$repo/.local/image
    for image in tiny debian; do "$repo/deploy/build-image.sh" $image "$images/$image"; done
    find_fpagent "${FP_PROFILE:-dist}"

    mkdir -p "$out"
    PYTHONPATH=$repo/tests/bench exec python3 -Bu -m work.start \
        "$fpagent" "$images" "$beside" "${beside_images:-$images}" "$out" "${arguments[@]}"
fi

import_image() { # NAME FOLDER
    # shellcheck source=/dev/null
    . "$2/image.env"
    "$fpagent" image import "$1" --kernel "$2/vmlinuz" --initrd "$2/initrd" --disk "$2/disk.qcow2" \
        --cmdline "$CMDLINE" --ready-line "$READY_LINE" --boot-timeout 5m
}

# Ends the local cluster in $work, and keeps the logs of its agents.
end_cluster() {
    local node
    for node in "$work"/node*; do cp "$node/agent.log" "$out/$what-${node##*/}.log"; done
    "$repo/deploy/local-cluster.sh" down --vms --dir "$work" && rm -rf "$work"
}

if [[ $what =~ ^(soak|paused|desktop|trials)$ ]]; then
    "$repo/deploy/deps.sh" --test
    [[ $what =~ soak|paused ]] || "$repo/deploy/build-container.sh" "$repo/.local/image/container"
    "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny"
    find_fpagent "${FP_PROFILE:-dist}"
    nodes=3 port=7871
    [ "$what" = soak ] || nodes=1 port=7875

    python=$repo/.local/python/bin/python
    if [ "$what" = trials ]; then
        python=$repo/.local/frameworks/bin/python
        export FPAGENT_REGISTRY_MIRRORS=http://127.0.0.1:5000
    fi

    mkdir -p "$out"
    work=$(mktemp -d /var/tmp/fpb.XXXXXX)
    export FPAGENT=$fpagent FPAGENT_ADDR=unix://$work/node1/agent.sock FPAGENT_GUEST=$repo/.local/image/tiny
    trap end_cluster EXIT
    "$repo/deploy/local-cluster.sh" up --dir "$work" --nodes $nodes --base-port $port --http
    import_image tiny "$repo/.local/image/tiny"

    gateways=$(seq -f '127.0.0.1:%g' $((port + 100)) $((port + 99 + nodes)))
    FP_GATEWAYS=$gateways FP_DATA_DIR=$work/node1 PYTHONPATH=$repo/tests/clients \
        "$python" -Bu -m "bench.$what" "${arguments[@]}"
    exit
fi

if [ "$what" = http ]; then
    "$repo/deploy/deps.sh" --test --bench
    hash -r
    cd "$repo"
    .local/python/bin/pip install --quiet --disable-pip-version-check 'psycopg[binary]' pytest-xdist
    [ -n "${FPAGENT:-}" ] || cargo build --profile "${FP_PROFILE:-dist}"
    FPAGENT=${FPAGENT:-$(target_dir)/${FP_PROFILE:-dist}/fpagent} find_fpagent
    work=$(mktemp -d)
    export FPAGENT=$fpagent FPAGENT_ADDR=unix://$work/node1/agent.sock
    trap '"$repo/deploy/local-cluster.sh" down --vms --dir "$work" && rm -rf "$work"' EXIT
    deploy/local-cluster.sh up --dir "$work" --nodes 2 --base-port 7861 --http
    for image in tiny debian; do
        FP_PACKAGES="nginx postgresql" deploy/build-image.sh $image "$work/$image"
        import_image $image "$work/$image"
    done
    cd tests/clients
    FP_GATEWAYS="127.0.0.1:7961 127.0.0.1:7962" FP_DATA_DIR=$work/node1 \
        "$repo/.local/python/bin/python" -B -m bench.run "${arguments[@]}"
    exit
fi
if [ "$what" = failover ]; then
    "$repo/deploy/deps.sh" --test
    hash -r
    cd "$repo"
    build failover
    FPAGENT=$fpagent "$bench"
    exit
fi
if [ "$what" != forks ]; then
    deps=()
    case $what in
        raft) deps=(--bench) ;;
        hosts | bucket) deps=(--test) ;;
    esac
    "$repo/deploy/deps.sh" "${deps[@]}"
    hash -r
    cd "$repo"
    if [ "$what" = hosts ]; then
        export FP_TEST_IMAGE=$repo/.local/image/tiny
        "$repo/deploy/build-image.sh" tiny "$FP_TEST_IMAGE"
    elif [ "$what" = bucket ]; then
        export FP_TEST_DEBIAN=$repo/.local/image/debian
        "$repo/deploy/build-image.sh" debian "$FP_TEST_DEBIAN"
    fi
    build
    FPAGENT=$fpagent "$bench" "$what" "${arguments[@]}" --json "$out/bench.json"
    say "wrote $out/bench.json"
    exit
fi

if [ -z "$prototypes" ] && [ -e "$repo/../shared/prototypes/fork_floor.py" ]; then
    prototypes=$repo/../shared/prototypes
fi
if [ -n "$prototypes" ]; then arguments+=(--prototypes "$prototypes"); fi

"$repo/deploy/deps.sh" --test
hash -r
cd "$repo"
image=$repo/.local/image/tiny
"$repo/deploy/build-image.sh" tiny "$image"
build
FP_TEST_IMAGE=$image FPAGENT=$fpagent "$bench" run "${arguments[@]}" --json "$out/bench.json"
"$bench" draw "$out/bench.json" "$out/bench.svg"
say "wrote $out/bench.json and $out/bench.svg"
