#!/usr/bin/env bash
# Measures the figures of docs/benchmarks.md and docs/internals/measurements.md, or runs one benchmark.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/bench.sh [--only BENCHMARKS] [--again] [--quick] [--out DIR]
       deploy/bench.sh BENCHMARK [OPTION...] [--out DIR]

Without a benchmark, measures all that the manual shows, and writes its tables and the README's chart.
Builds the program as deploy/package.sh does, and waits before each benchmark until the machine is idle. After
an interruption or a failure, the same command measures only what is missing. Needs root.

With a benchmark, runs only that one, and prints its results. To measure an existing cluster, use `fpagent bench`.

Benchmarks of the page, with their minutes on two CPUs:
  forks      3   forks of a small idle guest, beside its boot
  copies     6   emulated forks that copy their parent's process, beside loaded ones; 1,000 at once
  kvm       60   forks beside microsandbox and smolvm, under KVM. Without KVM, all run in an emulated host
  work      10   forks and snapshots of busy guests
  episodes   8   100 episodes of E2B's client at once
  steps     12   checkpoints after 2,000 commands, and the diff of a step
  trials     8   trials of Harbor, beside a start of their services
  desktop   15   forks of deploy/templates/desktop, beside its boot and QEMU's loadvm
  images     2   container images that share their base
  hosts     10   forks and moves onto other hosts, beside QEMU's migration
  bucket     5   resumes from an S3 service, and pauses with copies
  volumes   15   files in a volume, beside virtiofsd, under KVM
  network    8   a guest's downloads and uploads, beside passt, under KVM
  raft       2   writes, beside etcd
  failover   3   writes while agents fail
  state      2   a cluster with 10,000 VMs

These load their forks, except for copies. episodes-copies and desktop-copies repeat a benchmark with copied forks.

Benchmarks that check a mechanism:
  soak      55   episodes on three nodes, with killed agents in the second half. Fails if a call fails or a
                 resource has grown by a tenth
  churn     25   episodes on ephemeral nodes, of which one is replaced or killed each minute. Fails if a call
                 fails, a sandbox is lost, or anything is left over
  upgrade    2   episodes while three nodes are upgraded by the steps of docs/upgrading.md. Fails if a call
                 fails or a sandbox is lost
  start      8   a fork's first moments, beside another program
  paused    30   creates and changes on a node with 10,000 paused sandboxes
  store     10   the disk space of the replicated state during a day's writes
  planner    1   placing 1,000 forks among 1,000 nodes
  rates      6   what a guest reaches under rate limits. Fails if a rate is not within a fifth of its limit
  egress     1   the egress proxy's memory with 1,000 VMs and 10,000 connections

soak repeats a call whose connection broke because its own agent was killed, and counts it apart.

Options:
  --only BENCHMARKS    measure only these, separated by commas. The page keeps its other tables
  --only PRODUCTS      with kvm: only these of fp (Forky Pig), msb (microsandbox) and smol (smolvm)
  --only SCENARIO      with work: only job, first, writer or history
  --only IMAGE         with start: only tiny or debian
  --again              first discard earlier results. kvm also keeps each of its passes
  --quick              measure fewer rounds where that saves much, and do not write the page
  --beside PROGRAM     with start: the other fpagent. With upgrade: the one to begin with. With kvm: an
                       earlier release, which gets a column of its own. With copies: the one that loads
  --beside-images DIR  with start: the other program's own images tiny and debian
  --at-once N          with soak and churn: the most episodes at once (default: 12 and 6)
  --interval SECONDS   with soak and churn: the least time between the starts of two episodes (default: 0)
  --out DIR            the directory for tables and logs (default: target/bench)

Environment:
  FPAGENT         another program to measure. The page is then not written
  FP_PROFILE      another profile of Cargo than dist. The page is then not written
  FP_TEST_IMAGE   with kvm: the directory of the tiny image (default: .local/image/tiny)
  FP_CLOCK        the clock of the emulated KVM host. With `instructions` (default), a second is 10^9
                  instructions: times depend little on this machine's load, but page faults and VM exits
                  count too little. With `real`, smolvm exceeds its time limit for a boot
USAGE
}

of_page=(forks copies kvm work episodes{,-copies} steps trials desktop{,-copies} images hosts bucket volumes network raft
    failover state)
of_mechanisms=(soak churn upgrade start paused store planner rates egress)
is_among() { [[ " ${*:2} " == *" $1 "* ]]; } # WORD LIST...

benchmark=''
case ${1:-} in
    '' | -*) ;;
    *)
        is_among "$1" "${of_page[@]}" "${of_mechanisms[@]}" || die "there is no benchmark '$1'; --help lists them"
        benchmark=$1
        shift
        ;;
esac

mode=continue only='' beside='' beside_images='' out='' quick=() soak_options=()
while [ $# -gt 0 ]; do
    case $benchmark$1 in
        *-h | *--help) usage; exit 0 ;;
        *--quick) quick=(--quick) ;;
        *--out) out=${2:?--out needs a directory}; shift ;;
        --only | kvm--only | work--only | start--only) only=${2:?--only needs a name}; shift ;;
        --again | kvm--again) mode=again ;;
        --beside | copies--beside | kvm--beside | start--beside | upgrade--beside) beside=$(realpath "${2:?--beside needs a program}"); shift ;;
        start--beside-images) beside_images=${2:?--beside-images needs a directory}; shift ;;
        soak--at-once | soak--interval | churn--at-once | churn--interval) soak_options+=("$1" "${2:?$1 needs a number}"); shift ;;
        *) usage >&2; exit 2 ;;
    esac
    shift
done
if is_among "$benchmark" start upgrade && [ -z "$beside" ]; then die "name the other fpagent: --beside PROGRAM"; fi
[ "$(id -u)" = 0 ] || die "run this script as root: it starts agents in network namespaces"

out=$(realpath -m "${out:-$(target_dir)/bench}")
profile=${FP_PROFILE:-dist}
images=$repo/.local/image
export FPAGENT_GUEST=$images/tiny PYTHONPATH=$repo/tests/bench

# Installs and builds what the benchmarks need, so that none of it runs beside a measurement. Sets `fpagent`.
prepare() { # BENCHMARK...
    local name programs=() needs=()
    for name; do
        case $name in
            copies | work | episodes* | steps | volumes | start | rates) needs+=(debian) ;;
            trials | desktop* | images) needs+=(container) ;;
            bucket) needs+=(debian harness) ;;
            hosts | raft | failover | state | store | planner) needs+=(harness) ;;
        esac
    done

    "$repo/deploy/deps.sh" --test --bench
    hash -r
    "$repo/deploy/build-image.sh" tiny "$images/tiny"
    if is_among debian "${needs[@]}"; then "$repo/deploy/build-image.sh" debian "$images/debian"; fi
    if is_among container "${needs[@]}"; then "$repo/deploy/build-container.sh" "$images/container"; fi

    [ -n "${FPAGENT:-}" ] || programs+=(--bin fpagent)
    if is_among harness "${needs[@]}"; then programs+=(--bin bench); fi
    if [ ${#programs[@]} != 0 ]; then
        cargo_build "$profile" --package fpagent --package fp-bench "${programs[@]}"
    fi
    FPAGENT=${FPAGENT:-$(profile_dir "$profile")/fpagent} find_fpagent
    mkdir -p "$out"
}

# In a network namespace of its own, a benchmark finds its ports free, and reaches nothing else.
apart() { unshare --net sh -c 'ip link set lo up && exec "$@"' - "$@"; }

with_cluster() { # NODES PYTHON_FOLDER BENCHMARK [ARGUMENT...]
    apart "$repo/deploy/bench/cluster.sh" "$out" "$1" "$repo/.local/$2/bin/python" "${@:3}"
}

compare_with_peers() { # PRODUCTS
    local passes=3 name names products=()
    [ ${#quick[@]} = 0 ] || passes=1
    IFS=, read -ra names <<<"${1:-fp,msb,smol}"
    for name in "${names[@]}"; do
        is_among "$name" fp msb smol || die "there is no product '$name'; choose from fp, msb and smol"
        is_among "$name" "${products[@]}" || products+=("$name")
    done
    FP_BESIDE=$beside "$repo/deploy/bench/kvm.sh" "$out" $passes "$mode" "${products[@]}" ${beside:+old}
}

work_under_kvm() ( # BENCHMARK IMAGE
    inputs=$(mktemp -d /var/tmp/fpb.XXXXXX)
    trap 'rm -rf "$inputs"' EXIT
    chmod 711 "$inputs"
    cp -r "$repo"/tests/bench/{page,work} "$images/$2" "$inputs"
    strip -o "$inputs/fpagent" "$fpagent"

    # shellcheck disable=SC2016
    "$repo/deploy/bench/under-kvm.sh" "$inputs" unshare --net sh -c \
        'ip link set lo up && python3 -Bu -m work "$1" "$PWD/fpagent" . . || ! tail -n 50 work.log' - "$1"
)

# Prints the figures of a benchmark. ONLY is the value of its option --only.
run() { # BENCHMARK [ONLY]
    local part=(${2:+--only "$2"})
    export FPAGENT=$fpagent
    if [[ $1 != *copies ]] && is_among "$1" "${of_page[@]}"; then export FPAGENT_FORK_SERVERS=0; fi

    case ${1%-copies} in
        kvm) compare_with_peers "${2:-}" ;;
        volumes) work_under_kvm volumes debian ;;
        network) work_under_kvm network tiny ;;
        copies) FP_BESIDE=$beside apart python3 -Bu -m work copies "$fpagent" "$images" "$out" ;;
        forks | work | images) apart python3 -Bu -m work "$1" "$fpagent" "$images" "$out" "${part[@]}" ;;
        start) apart python3 -Bu -m work.start "$fpagent" "$images" "$beside" "${beside_images:-$images}" "$out" "${part[@]}" ;;
        rates) apart python3 -Bu -m work.rates "$fpagent" "$images" "$out" ;;
        egress) apart python3 -Bu -m work.egress "$fpagent" ;;
        episodes) with_cluster 3 python episodes ;;
        steps) with_cluster 3 python checkpoints "${quick[@]}" ;;
        soak | churn) with_cluster 3 python "$1" "${quick[@]}" "${soak_options[@]}" ;;
        upgrade) FPAGENT=$beside with_cluster 3 python upgrade "$fpagent" ;;
        paused) with_cluster 1 python paused "${quick[@]}" ;;
        desktop) with_cluster 1 python desktop ;;
        trials) FPAGENT_REGISTRY_MIRRORS=http://127.0.0.1:5000 with_cluster 1 frameworks trials ;;
        *) FP_TEST_IMAGE=$images/tiny FP_TEST_DEBIAN=$images/debian "$(profile_dir "$profile")/bench" "$1" "${quick[@]}" ;;
    esac
}

# Prints the table of a benchmark, and saves it in OUT/BENCHMARK.md.
measure() { # BENCHMARK [ONLY]
    say "measuring $1"
    rm -f "$out/$1.stamp"
    run "$@" | python3 -B -m page collect "$out/$1.md"
}

# Measures what is missing. OUT/BENCHMARK.stamp says with which program and machine a table was finished.
measure_page() { # BENCHMARK...
    local name machine stamp failed=()
    machine="$(python3 -B -m page describe), $(has_kvm && echo KVM || echo no KVM)"
    stamp="$(sha256sum <"$fpagent") $(cat "$images/tiny/.stamp") $machine ${quick[*]}"

    for name; do
        if [ "$mode" = continue ] && [ "$(cat "$out/$name.stamp" 2>/dev/null)" = "$stamp" ]; then
            say "keeping the results of $name"
        else
            python3 -B -m page wait-until-idle
            if ! measure "$name"; then
                failed+=("$name")
                continue
            fi
            printf '%s\n' "$stamp" >"$out/$name.stamp"
        fi
        publish "$name" "$machine"
    done
    [ ${#failed[@]} = 0 ] || die "these benchmarks have failed: ${failed[*]}. The same command repeats only these"
}

publish() { # BENCHMARK MACHINE
    if [ ${#quick[@]} != 0 ] || [ -n "${FPAGENT:-}" ] || [ "$profile" != dist ]; then return; fi
    local page
    page=$(grep -l "<!-- bench.sh $1 " "$repo"/docs/{benchmarks,internals/measurements}.md)
    python3 -B -m page publish "$page" "$out/$1.md" "$(product_version), as packaged" "$2"
    [ "$1" != kvm ] || cp "$out/kvm.svg" "$repo/docs/peers.svg"
    say "wrote the table of $1 into ${page#"$repo/"}"
}

trap 'exit 130' INT TERM
if [ -n "$benchmark" ]; then
    prepare "$benchmark"
    measure "$benchmark" "$only"
    exit
fi

selected=("${of_page[@]}")
[ -z "$only" ] || IFS=, read -ra selected <<<"$only"
for name in "${selected[@]}"; do
    is_among "$name" "${of_page[@]}" || die "the page has no benchmark '$name'; choose from ${of_page[*]}"
done
prepare "${selected[@]}"
measure_page "${selected[@]}"
