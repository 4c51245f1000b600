#!/usr/bin/env bash
# Runs the tests, in one of four sizes. Also works on a fresh machine.
. "$(dirname "$0")/lib.sh"
. "$repo/deploy/results.sh"

usage() {
    cat <<'USAGE'
usage: deploy/test.sh [--ci | --all | --full] [--again | --status]
       deploy/test.sh [--ci | --all | --full] NEXTEST_ARGUMENT...
       deploy/test.sh --all [--again | --status] --part PART
       deploy/test.sh --fast [NEXTEST_ARGUMENT...]
       deploy/test.sh --kvm

Runs the unit and property tests, short runs of the simulation, and a test of each main capability with real
agents and QEMU guests. Needs root. First installs missing packages (deploy/deps.sh), and builds what
deploy/quickstart.sh has not built yet. Exits with an error if anything fails, or if a test leaves a process
running. Guests run under KVM if this machine has it. In a container, names the tests that it skips for lack
of privileges. deploy/lint.sh checks the format and the lints.

Each result is recorded, and a later run of the same code skips the tests that have passed. So you can stop a run, and
continue it with the same command.

NEXTEST_ARGUMENTs are passed to `cargo nextest run`, whose last line is the number of passed and failed tests.
With such arguments, only these tests run, also if they have passed, and without the checks of released versions
and the emulated host.

Options:
  --ci     run what gates a change: also more tests of each capability, the simulation's scenarios, and the
           checks of released versions
  --all    run every test: also random faults, density, Debian and cloud guests, foreign clients, the guides,
           the examples, cargo-deny, actionlint, and a guest's life in an emulated host with KVM. Ends with
           a list of what it had to skip
  --part   run one part of --all. Together, these parts are all of it:
             units      tests without agents and guests, the examples in doc comments, cargo-deny and actionlint
             released   the checks of released versions
             client     the client-only programs for Linux and macOS, and a laptop with the static one
             kvm        a guest's life in an emulated host with KVM
             engine, access, cluster, durability, forking, guests    the test program of this name
  --full   test before a release: like --all, but repeat random tests more often, fuzz all parsers, and also
           run the tests of guests with the Debian image, and those of PCI devices. Takes hours
  --again  also run the tests that have passed with this code
  --status run nothing, and print which tests have passed with this code, which only with earlier code, and which never
  --fast   only run the unit tests, without agents and guests
  --kvm    only run the tests under KVM, in an emulated host if necessary (deploy/test-hosts.sh kvm)

Examples:
  deploy/test.sh
  deploy/test.sh --all --part forking
  deploy/test.sh --all --status
  deploy/test.sh --all -E 'test(/^across_hosts::/)'

These environment variables say how much the tests do:
                      default  --full
  FP_FAILPOINTS             -     1/1  part of the failpoints at which an agent is killed, such as 2/3. By
                                       default a fixed few, with --all every one
  FP_KILLS                 10     300  times that an agent is killed at a random moment
  FP_AGENT_KILLS            8    1000  times that an agent is killed while guests run
  FP_CUTS                  12    2000  simulated power cuts
  FP_FAULT_SECONDS         15    1800  seconds of random network and process failures, per cluster
  FP_FORKS                  8     100  forks whose identities are compared
  FP_SPREAD                 3      30  forks that one request creates on three hosts
  FP_MAP                    8     200  items that `fpagent map` processes while a host is killed
  FP_SANDBOXES             12     100  sandboxes that E2B's client uses while the leader is killed
  FP_GENERATIONS            6     200  generations of busy copies of a fork server
  FP_DESKTOPS               4      20  forks of a desktop that each submit a form
  FP_STACKS                 1       4  tasks of Harbor and of Inspect with a database, beside twice as many without
  FP_DRAIN                  4      50  VMs on a node that is drained
  FP_HA_ROUNDS              3      20  hosts that fail, one after the other
  FP_PAUSED                 6      50  paused Debian sandboxes whose hosts are destroyed
  FP_SUSPENSIONS            8     200  suspensions of one VM, with random faults in between
  FP_HISTORY               30    3000  random steps, undos and faults that are compared with a model
  FP_LEDGER                40    1000  random commands that must not lose what a guest has written
  FP_SELF_FORKS             2       3  children of each guest that forks itself, three levels deep
  FP_CLOUD_DISKS            -    uefi  further disks of deploy/build-cloud-disk.sh that are booted
  FP_EXEC_MIB              32    1024  MiB that are sent through a program in a guest and back
  FP_LAYER_FILES         1000  100000  small files in an application layer
  FP_EXACT_CASES           12     100  random memory contents that are captured and compared
  FP_EXACT_ROUNDS           6      40  captures of each guest whose forks are compared with it
  FP_FUZZ_SECONDS           0    1800  seconds of fuzzing (deploy/fuzz.sh)

Other environment variables:
  FPAGENT          the agent's program to test (default: target/debug/fpagent; for --all and --full without
                   NEXTEST_ARGUMENTs, the optimized target/checked/fpagent. Both have debug assertions)
  FP_TEST_FAILPOINTS_AGENT
                   the agent for the tests that need failpoints (default: the build, also if FPAGENT is set)
  FPAGENT_CLIENT   the client-only program to test (default: target/debug/fpagent-client)
  FP_SEED          seed of the tests' random numbers (default: 1; with --full, a random one, which the
                   script prints)
  FP_LINK          bytes per second, such as 119M for 1 Gbit/s: run the agents of each test cluster in
                   network namespaces, and limit the rate at which each of them sends to other nodes
  FP_TEST_GUESTS   guest image for tests that work with any image: tiny or debian. By default, each test
                   uses the smallest guest that it can; with --full, tiny
  FP_TEST_COPIES   if set, the agents keep fork servers, as they do for users without KVM. By default, tests
                   load their forks, as under KVM
  FP_RESULTS       directory of the results (default: .local/results). Machines can share it, or copy its files
  FP_SHARE         this machine's share of the tests, such as 2/3
  FP_RELEASED      directory with the agent of the newest release: see deploy/released.sh --help

The script tells the tests where the guest images are (FP_TEST_IMAGE, FP_TEST_DEBIAN and FP_TEST_CLOUD) and
whether Node.js is missing (FP_TEST_WITHOUT_NODE). It sets TMPDIR to a new directory, which it deletes at the end.
USAGE
}

typed=("$@") size=default
case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    --kvm) "$repo/deploy/deps.sh" --test; exec "$repo/deploy/test-hosts.sh" kvm ;;
    --ci | --all | --full | --fast) size=${1#--}; shift ;;
esac
is_complete() { [ "$size" = all ] || [ "$size" = full ]; }

mode=open
case "$size ${1:-}" in
    fast*) ;;
    *' --again' | *' --status') mode=${1#--}; shift ;;
esac
[ "$mode" != status ] || [ $# = 0 ] || [ "$1" = --part ] || die "--status takes no arguments for nextest"

part='' selected='all()'
if [ "${1:-}" = --part ]; then
    [ "$size" = all ] && [ $# = 2 ] || die "use --part as in: deploy/test.sh --all --part forking"
    part=$2
    shift 2
    case $part in
        engine | access | cluster | durability | forking | guests) selected="binary(=$part)" ;;
        units) selected='not binary(/^(engine|access|cluster|durability|forking|guests)$/)' ;;
        released | client | kvm) selected='' ;;
        *) die "there is no part '$part'; deploy/test.sh --help lists the parts" ;;
    esac
fi
[ "$size" = fast ] || require_agent_host "${typed[@]}"
has_part() { [ -z "$part" ] || [ "$part" = "$1" ]; }

if is_complete; then export FP_FAILPOINTS=${FP_FAILPOINTS:-1/1}; fi
if [ "$size" = full ]; then
    export FP_AGENT_KILLS=${FP_AGENT_KILLS:-1000} FP_CUTS=${FP_CUTS:-2000} FP_FAULT_SECONDS=${FP_FAULT_SECONDS:-1800}
    export FP_KILLS=${FP_KILLS:-300} FP_FORKS=${FP_FORKS:-100} FP_SELF_FORKS=${FP_SELF_FORKS:-3} FP_SPREAD=${FP_SPREAD:-30} FP_MAP=${FP_MAP:-200}
    export FP_LEDGER=${FP_LEDGER:-1000}
    export FP_HISTORY=${FP_HISTORY:-3000} FP_DRAIN=${FP_DRAIN:-50} FP_HA_ROUNDS=${FP_HA_ROUNDS:-20} FP_LAYER_FILES=${FP_LAYER_FILES:-100000}
    export FP_CLOUD_DISKS=${FP_CLOUD_DISKS:-uefi} FP_EXEC_MIB=${FP_EXEC_MIB:-1024} FP_EXACT_CASES=${FP_EXACT_CASES:-100} FP_EXACT_ROUNDS=${FP_EXACT_ROUNDS:-40}
    export FP_TEST_GUESTS=${FP_TEST_GUESTS:-tiny} FP_SANDBOXES=${FP_SANDBOXES:-100} FP_SEED=${FP_SEED:-$RANDOM}
    export FP_GENERATIONS=${FP_GENERATIONS:-200} FP_PAUSED=${FP_PAUSED:-50} FP_SUSPENSIONS=${FP_SUSPENSIONS:-200} FP_DESKTOPS=${FP_DESKTOPS:-20} FP_STACKS=${FP_STACKS:-4}
    FP_FUZZ_SECONDS=${FP_FUZZ_SECONDS:-1800}
    say "FP_SEED=$FP_SEED"
fi

# Property tests otherwise choose a new seed in each run.
export PROPTEST_RNG_SEED=${FP_SEED:-1}

image=$repo/.local/image/tiny debian=$repo/.local/image/debian cloud=$repo/.local/image/cloud
build_images() {
    "$repo/deploy/build-image.sh" tiny "$image"
    is_complete || return 0
    "$repo/deploy/build-image.sh" debian "$debian"
    "$repo/deploy/build-cloud-disk.sh" "$cloud"
    "$repo/deploy/build-container.sh" "$repo/.local/image/container"
}

"$repo/deploy/deps.sh"
hash -r
cd "$repo"
trap return_build_to_owner EXIT
[ "$size" = fast ] || begin_results

packages=(--workspace --exclude fp-bench) dependencies=--test-default
if is_complete; then packages=(--workspace) dependencies=--test; fi
# Runs during the build, because these steps and a large crate each keep only one processor busy.
(
    "$repo/deploy/deps.sh" $dependencies
    [ "$size" = fast ] || build_images
) &
preparation=$!
say "building the tests"
built=0
[ "$size" = fast ] || cargo_build dev "${packages[@]}" --tests || built=$?
wait "$preparation" || die "a package or a guest image failed: see above"
[ "$built" = 0 ] || exit "$built"
# Most tests wait much of their time. .config/nextest.toml allows only one test with Linux guests per processor.
threads=$((5 * $(nproc) / 2))

skipped=() excluded='none()'
skip() { # WHAT_AND_WHY [FILTER]
    skipped+=("$1")
    excluded+="${2:+ or $2}"
}
say_skipped() { for what in "${skipped[@]}"; do say "skipped $what"; done; }
is_privileged() { has_capability SYS_ADMIN && has_capability NET_ADMIN && has_capability SYS_PTRACE && has_capability SYS_NICE; }

# Skips those of this run's tests that .config/privileged-tests names.
skip_privileged_tests() {
    local filter names name selection=(--profile "$size")
    [ "$size" != fast ] || selection=(--lib --bins)
    filter=$(grep -v '^#' .config/privileged-tests)
    names=$(cargo nextest list --cargo-quiet --message-format oneline "${packages[@]}" "${selection[@]}" -E "$filter" | cut -d ' ' -f 2)

    for name in $names; do skip "$name: it needs all privileges of root"; done
    excluded+=" or $filter"
}
[ $# != 0 ] || is_privileged || skip_privileged_tests
if [ "$EUID" != 0 ]; then skip "the check of other users' files: it needs root" 'test(/^sys::writers::/)'; fi
if ! grep -q ' cgroup2 rw' /proc/mounts || [ "$EUID" != 0 ]; then
    skip "the checks of control groups: they need root and a writable cgroup v2" \
        'test(=cgroups::tests::a_process_is_started_in_its_group)'
fi
if [ ! -c /dev/fuse ] || ! has_capability SYS_ADMIN; then
    skip "the check of the page server's file system: it needs CAP_SYS_ADMIN and /dev/fuse" 'test(/^lazy_files::fuse::tests::/)'
fi

if [ "$size" = fast ]; then
    say_skipped
    [ $# != 0 ] || set -- -E "not ($excluded)"
    cargo nextest run "${packages[@]}" --lib --bins --test-threads $threads "$@"
    exit
fi
# Only a long run repays the build of an optimized agent.
if is_complete && [ $# = 0 ]; then find_tested_agents checked "$mode"; else find_tested_agents dev "$mode"; fi
if [ "$size" = full ] && [ "$mode" != status ]; then "$repo/deploy/fuzz.sh" --time "$FP_FUZZ_SECONDS"; fi
# The path must be short, because it contains sockets, whose paths are limited to 107 bytes. Guests run as other users
# and must be able to reach their files in it. /tmp may be in memory, unlike a real data directory.
work=$(mktemp -d /var/tmp/fpt.XXXXXX)
chmod 711 "$work"

# Prints the pids of processes that the tests have left running. Such a process has FP_TEST_RUN in its environment, the
# tests' directory in its arguments, or a working directory there or in target/tests or target/tmp.
leftovers() {
    local process pid
    for process in /proc/[0-9]*; do
        pid=${process#/proc/}
        if [ "$pid" = $$ ] || [ "$pid" = "$BASHPID" ]; then continue; fi
        if grep -qzFx "FP_TEST_RUN=$work" "$process/environ" 2>/dev/null ||
            tr '\0' ' ' 2>/dev/null <"$process/cmdline" | grep -qF -e "$work/" -e "=$(target_dir)/tmp/" ||
            readlink "$process/cwd" 2>/dev/null | grep -qE -- "^($work|$(target_dir)/(tests|tmp))/"; then
            printf '%s\n' "$pid"
        fi
    done
}

finish() {
    local status=$? pid left
    trap - EXIT
    left=$(leftovers)
    if [ -n "$left" ]; then
        printf 'test.sh: the tests left these processes running; killing them:\n' >&2
        for pid in $left; do
            printf '  %s %s\n' "$pid" "$(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | cut -c 1-200)" >&2
            kill -KILL "$pid" 2>/dev/null || true
        done
        # Nothing says which test has left them. After an interruption, they are expected.
        [ "$status" = 130 ] || discard_results "of these processes"
        [ "$status" != 0 ] || status=1
    fi
    end_results
    rm -rf "$work"
    return_build_to_owner
    exit "$status"
}
trap finish EXIT
trap 'exit 130' INT TERM

# Checks that data and commands of released versions still work. Two checks run at a time, each with one busy guest.
check_releases() {
    # A network namespace of its own keeps the ports of a check free.
    apart() { FP_TEST_RUN=$work unshare --net sh -c 'ip link set lo up && exec "$@"' - "$@"; }
    local live status=0
    # The directory may have data that the releases have stored in their time, with scripts that check it.
    if [ -x "$released/check.sh" ]; then
        apart "$released/check.sh" --live "$fpagent" &
        live=$!
        apart "$released/check.sh" "$fpagent" && "$released/cli.sh" "$fpagent" || status=1
        wait "$live" || status=1
        is_complete || return $status
    fi
    FPAGENT=$fpagent apart "$repo/deploy/released.sh" check || status=1
    return $status
}

nextest() { # COMMAND ARGUMENT...
    local key
    key=$(results_key)
    # No backtraces: only the end of a long output is shown, and it should say what failed.
    RUST_BACKTRACE=0 FP_TEST_RUN=$work TMPDIR=$work FP_TEST_IMAGE=$image FP_TEST_DEBIAN=$debian FP_TEST_CLOUD=$cloud \
        FPAGENT=$fpagent FPAGENT_GUEST=$image FPAGENT_GUEST_PROGRAM=$(target_dir)/x86_64-unknown-linux-gnu/guest/fpguest \
        FP_RESULTS_KEY=$key cargo nextest "$1" --cargo-quiet "${packages[@]}" --profile "$size" "${@:2}"
}

run() { # NEXTEST_ARGUMENT...
    nextest run --config "target.'cfg(unix)'.runner = ['$repo/deploy/record']" --test-threads $threads "$@"
}

# Reads the output of describe_tests, and prints settings with which nextest starts the longest tests first.
priorities() {
    awk -F '\t' '
        function override(filter, priority) { printf "[[profile.default.overrides]]\nfilter = \"%s\"\npriority = %d\n", filter, priority }
        $3 + 0 >= 2 && split($4, words, " ") == 2 {
            priority = $3 < 2500 ? int(2 * sqrt($3)) : 100
            tests[priority] = tests[priority] " or test(=" words[2] ")"
        }
        END {
            for (priority in tests) override("none()" tests[priority], priority)
            # Without a duration, these count as 25 s.
            override("kind(test) and package(/^fp-(tests|qemu|test-guest)$/) or binary(=seeds) or binary(=cli)", 10)
            override("package(fp-tests)", 1)
        }'
}

# Runs this machine's share of the tests that FILTER selects, except those that have passed.
run_open() { # MESSAGE FILTER
    local program name filters=()
    nextest list --message-format oneline -E "$2" | grep . >"$work/listed" || { say "no test matches $2"; return 1; }
    own_share <"$work/listed" >"$work/selected" || return
    case $mode in
        status) describe_tests <"$work/selected" >>"$work/status"; return ;;
        again) record_tests open <"$work/selected" ;;
    esac
    open_tests <"$work/selected" >"$work/open" || return
    while read -r program name; do filters+=(-E "binary_id(=$program) and test(=$name)"); done <"$work/open"

    say "$1"
    cmp -s "$work/selected" "$work/open" ||
        say "skipped $(($(wc -l <"$work/selected") - $(wc -l <"$work/open"))) tests that have passed with this code; --again runs them"
    describe_tests <"$work/open" | priorities >"$work/priorities.toml"
    [ ! -s "$work/open" ] || run --tool-config-file "forkypig:$work/priorities.toml" "${filters[@]}"
}

failed=0 failed_steps=()
# Runs a step that the runner's count does not include, and keeps its output for the report at the end.
attempt() { # NAME COMMAND...
    "${@:2}" > >(tee "$work/$1.log") 2>&1 && return
    failed=1 failed_steps+=("$1")
    return 1
}

# Like `attempt`, for a step with a result of its own.
step() { # NAME COMMAND...
    local begun=$SECONDS outcome=passed
    [ -n "$(own_share <<<"$1")" ] || return 0
    case $mode in
        status) describe_tests <<<"$1" >>"$work/status"; return ;;
        open) [ -n "$(open_tests <<<"$1")" ] || { say "skipped what has passed with this code: $1"; return; } ;;
    esac

    say "running $1"
    record_tests open <<<"$1"
    attempt "$@" || outcome=failed
    record_tests $outcome $((SECONDS - begun)) <<<"$1"
}
released=$(released_dir)
if [ "$size" = default ]; then
    released=''
elif ! is_privileged; then
    released=''
    skip "the checks of released versions: they need all privileges of root" 'test(/^upgrades::released::/)'
elif [ -d "$released" ] || is_complete; then
    released=$(cd "$("$repo/deploy/released.sh" build)" && pwd)
    export FP_RELEASED=$released
else
    skip "the checks of released versions: the newest one's agent is missing (deploy/released.sh build)" 'test(/^upgrades::released::/)'
fi
if is_complete && ! has_node; then
    skip "the TypeScript package and E2B's TypeScript client: they need Node.js 26 or newer, with npm"
    export FP_TEST_WITHOUT_NODE=1
fi
if is_complete && ! { has_node && [ -x /usr/bin/chromium ]; }; then
    skip "the web console in a browser: it needs Node.js and /usr/bin/chromium" 'test(/^web_console::/)'
fi
if is_complete && [ ! -x "$repo/.local/seaweedfs/bin/weed" ]; then
    skip "the store with an S3 service: it needs micromamba, with which deploy/deps.sh --test installs SeaweedFS" \
        '(binary(durability) and test(s3))'
fi
if is_complete && [ ! -x "$repo/.local/frameworks/bin/harbor" ]; then
    skip "Compose, Harbor, Inspect and LangChain: they need micromamba, with which deploy/deps.sh --test installs Python 3.12" \
        'test(/^evaluations::/)'
fi
if is_complete && [ ! -e "$repo/.local/programs/installed" ]; then
    skip "other people's programs with the reseeding library: they need Node.js and micromamba" 'test(/::other_peoples_programs_/)'
fi
if [ "$size" = all ]; then skip "PCI devices in guests: they need an emulated IOMMU (--full, or deploy/test-hosts.sh devices)"; fi

check_dependencies() {
    local checks=(bans licenses sources)
    if [ "$size" = full ] && cargo-deny fetch db; then
        checks+=(advisories)
    else
        skip "the advisories of cargo-deny: they need --full, and access to RustSec's database"
    fi
    say "checking the dependencies: ${checks[*]}"
    cargo-deny --locked check --allow duplicate "${checks[@]}"
}
has_linter() { # PROGRAM
    command -v "$1" >/dev/null && return
    skip "$1: install it, or micromamba, with which deploy/deps.sh --test installs it"
    return 1
}
if [ $# = 0 ] && is_complete && has_part units; then
    PATH+=:$repo/.local/linters/bin
    if has_linter cargo-deny; then step cargo-deny check_dependencies; fi
    if has_linter actionlint; then step actionlint actionlint .github/workflows/*.yml; fi
fi
# nextest does not run examples in doc comments. rustdoc would read all crates again even if there are none.
if [ "$size" != default ] && has_part units && git grep -qE '^\s*//[/!](\s*```|\s{5})' -- '*/src/*.rs'; then
    step "the examples in doc comments" cargo test --quiet "${packages[@]}" --doc
fi
# The build's files are still being written to disk, which would delay the tests' own writes for seconds.
sync
if [ $# = 0 ] && [ -d "$released" ] && has_part released; then
    step "the checks of released versions" check_releases
fi
check_static_client() {
    local client
    client=$("$repo/deploy/build-client.sh" linux) &&
        FPAGENT_CLIENT=$client run -E 'test(=gateway::a_laptop_works_through_proxies)'
}
if [ $# = 0 ] && is_complete && has_part client; then
    step "the client for Linux" check_static_client
    if command -v micromamba >/dev/null; then
        step "the client for macOS" "$repo/deploy/build-client.sh" macos
    else
        skip "the client for macOS: it needs micromamba"
    fi
fi
if [ $# = 0 ] && is_complete && ! has_kvm && has_part kvm; then
    step "the test in an emulated host with KVM" \
        env FP_TEST_RUN="$work" TMPDIR="$work" FPAGENT="$fpagent" "$repo/deploy/test-hosts.sh" kvm --quick
fi
if [ $# = 0 ] && is_complete && ! has_kvm && has_part guests; then
    FP_TEST_COPIES=1 attempt "the tests with fork servers" run_open "running tests of guests with fork servers" \
        'binary(guests) and test(/^(history_model|identity|layers|network|screens|selffork|sizes)::/)' || true
fi
if [ "$size" = full ]; then
    FP_TEST_GUESTS=debian attempt "the tests with the Debian image" run_open "running the tests of guests with the Debian image" \
        'binary(guests) and test(/^(agent_restart|exec|files|forks|identity|layers|network|selffork)::/)' || true
    step "the tests of PCI devices" env FPAGENT="$fpagent" "$repo/deploy/test-hosts.sh" devices
fi

# By default, the runner's count is the last line.
is_complete || say_skipped
junit=target/nextest/$size/junit.xml
rm -f "$junit"
if [ $# != 0 ]; then
    run "$@" || failed=1
elif [ -n "$selected" ]; then
    run_open "running the tests" "($selected) and not ($excluded)" || failed=1
fi
if is_complete; then say_skipped; fi
if [ "$mode" = status ]; then touch "$work/status"; report_tests <"$work/status" || failed=1; fi
# The output of these steps is far above, and CI may show only the end of a log.
for name in "${failed_steps[@]}"; do
    say "failed: $name; the output ended with:"
    tail -n 30 "$work/$name.log"
done
# The runner prints a failed test's output after its name, so the end of a log would lack that name.
[ ! -e "$junit" ] || awk -F '"' '/^ *<testcase / { name = $2 } /^ *<(failure|error) / { print "error: failed test " name }' "$junit"
exit $failed
