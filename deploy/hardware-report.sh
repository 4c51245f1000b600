#!/usr/bin/env bash
# Checks, tests and measures Forky Pig on a host with KVM, and writes one report that can be shared.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/hardware-report.sh [--quick] [--emulated] [--out DIR]

Shows how Forky Pig works on this host. Installs and builds what is missing, and then runs three steps:

  doctor   checks the host, and boots and forks a guest (fpagent doctor --boot)
  tests    tests the fork engine under KVM (deploy/test-hosts.sh kvm)
  peers    compares forks with those of microsandbox and smolvm (deploy/bench.sh kvm)

A failed step does not stop the others. Needs root and an idle host. The optimized build for the comparison
takes about 45 minutes of CPU time. No step uses an existing cluster.

DIR/report.md has the hardware, the versions, and the results of each step. It contains no logs, environment
variables, host names or keys, so you can attach it to an issue. The logs stay in DIR/logs.

Options:
  --quick      run one test, and one pass of the comparison instead of three
  --emulated   also run on a host without KVM. The last two steps then use an emulated host, which is slow
  --out DIR    the directory for the report (default: target/hardware-report)

Environment:
  FPAGENT      an existing binary to test and measure, such as that of a package. Saves the optimized build

Examples:
  sudo deploy/hardware-report.sh
  sudo FPAGENT=/usr/bin/fpagent deploy/hardware-report.sh --quick
USAGE
}

typed=("$@") quick=() may_emulate=false out=''
while [ $# -gt 0 ]; do
    case $1 in
        -h | --help) usage; exit 0 ;;
        --quick) quick=(--quick) ;;
        --emulated) may_emulate=true ;;
        --out) out=${2:?--out needs a directory}; shift ;;
        *) usage >&2; exit 2 ;;
    esac
    shift
done
require_agent_host "${typed[@]}"
has_kvm || $may_emulate ||
    die "this host has no KVM: enable virtualization in its firmware and load kvm_intel or kvm_amd, or pass --emulated"

# With no agent at its address, doctor starts a temporary one, which knows no users or VMs.
run_doctor() {
    unshare --net sh -c 'ip link set lo up && exec "$@"' - env --unset FPAGENT_CERTS \
        "$fpagent" doctor --boot --guest "$image" --addr unix:///nonexistent >"$logs/doctor.txt"
}
run_tests() { "$repo/deploy/test-hosts.sh" kvm "${quick[@]}"; }
run_peers() { "$repo/deploy/bench.sh" kvm "${quick[@]}" --out "$logs/bench"; }

code_block() { printf '%s\n' '```' "$(cat)" '```'; }

# These select what the report may contain. The output of a failed test can have tokens, so it stays in the log.
results_of_doctor() { code_block <"$logs/doctor.txt"; }
results_of_tests() {
    # The console of an emulated host has colours.
    sed -E 's/\x1b\[[0-9;]*m|\x0f//g' "$logs/tests.log" |
        grep --text --only-matching -E '^test [a-z0-9_:]+ \.\.\. (ok|FAILED|ignored)|^test result: [[:print:]]+' |
        code_block
}
results_of_peers() { cat "$logs/bench/kvm.md"; }

# Runs a step, and appends its section to the report.
step() { # NAME TITLE
    local begun=$SECONDS verdict=Passed
    say "running the step $1; its log is $logs/$1.log"
    if ! "run_$1" >"$logs/$1.log" 2>&1; then
        verdict='**Failed**'
        failed+=("$1")
    fi

    {
        printf '\n## %s\n\n%s after %d s.\n\n' "$2" "$verdict" $((SECONDS - begun))
        "results_of_$1" || printf 'There are no results. See logs/%s.log.\n' "$1"
    } >>"$report"
}

trap return_build_to_owner EXIT
trap 'exit 130' INT TERM
"$repo/deploy/deps.sh" --test --bench
hash -r
image=$repo/.local/image/tiny
"$repo/deploy/build-image.sh" tiny "$image"
find_fpagent dev

out=$(realpath -m "${out:-$(target_dir)/hardware-report}")
logs=$out/logs report=$out/report.md failed=()
install -d -m 700 "$logs"
rm -f "$logs/bench/kvm.md"
cat >"$report" <<REPORT
# Hardware report of Forky Pig

- Date: $(date --utc +%F)
- Binary: $("$fpagent" --version | head -n 1)
- Host: $(PYTHONPATH=$repo/tests/bench python3 -B -m page describe)
- KVM: $(has_kvm && echo "this host's own" || echo 'in an emulated host, where only ratios mean anything')
REPORT

step doctor 'Checks of the host'
step tests 'Tests under KVM'
step peers 'Comparison with peers'

say "wrote $report"
[ ${#failed[@]} = 0 ] || die "these steps have failed: ${failed[*]}. Their logs are in $logs"
