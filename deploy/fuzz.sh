#!/usr/bin/env bash
# Fuzzes the parsers of untrusted bytes, guided by code coverage.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/fuzz.sh [--time SECONDS] [--target NAME]...
       deploy/fuzz.sh --renew [--target NAME]...

Fuzzes the parsers of untrusted bytes with libFuzzer, guided by code coverage. Runs all targets in parallel.
Inputs that reach new code are kept in .local/fuzz/corpus and used again in the next run, together with the
committed inputs in tests/fuzz/corpus. If a target fails, prints the command that repeats the failure and
exits with status 1.

Targets:
  frame, host_end, guest_end, pair, messages   the channel between the guest agent and its host
  token                                        join tokens
  archive                                      exported snapshots
  egress                                       TLS, HTTP and DNS of guests in the egress proxy
  network                                      Ethernet frames of guests
  gateway                                      requests to the HTTP gateway
  volume                                       requests of guests to the server of a volume
  settings                                     the agent's settings file
  disk                                         disks of images
  stored                                       data on a node's disk
  peers                                        messages between nodes
  stream                                       snapshot streams

Options:
  --time SECONDS   how long to fuzz (default: 60s)
  --target NAME    only this target; can be repeated (default: all)
  --renew          do not fuzz; replace the inputs in tests/fuzz/corpus with the smallest set that reaches
                   all code reached so far
USAGE
}

seconds=60 targets=() mode=run
while [ $# != 0 ]; do
    case "$1" in
        -h | --help) usage; exit 0 ;;
        --time | --target)
            [ $# -ge 2 ] || { usage >&2; exit 2; }
            if [ "$1" = --time ]; then seconds=${2%s}; else targets+=("$2"); fi
            shift
            ;;
        --renew) mode=renew ;;
        *) usage >&2; exit 2 ;;
    esac
    shift
done
[[ $seconds =~ ^[1-9][0-9]*$ ]] || die "--time needs a number of seconds, such as 60 or 60s"
sources=$repo/tests/fuzz/corpus
for target in "${targets[@]}"; do
    [ -f "$sources/$target.hex" ] || die "there is no target $target"
done
[ ${#targets[@]} != 0 ] || mapfile -t targets < <(basename -s .hex -a "$sources"/*.hex)

home=$repo/.local/fuzz
found=$home/found
mkdir -p "$found"
# Two runs at a time would compete for the processors and overwrite each other's files.
exec 9>"$home/.lock"
flock 9

# The flags of cargo-fuzz, except those that need a nightly compiler.
coverage='-C passes=sancov-module -C codegen-units=1'
for option in level=4 inline-8bit-counters pc-table trace-compares; do
    coverage+=" -C llvm-args=-sanitizer-coverage-$option"
done

build() { # sets `fuzz`
    # With an explicit --target, cargo does not use RUSTFLAGS for build scripts.
    local host
    host=$(rustc -vV | sed -n 's/^host: //p')
    (cd "$repo" && CARGO_TARGET_DIR=$(target_dir)/fuzz RUSTFLAGS=$coverage \
        cargo build --quiet --profile fuzz --target "$host" --package fp-fuzz --bin fuzz --features engine)
    fuzz=$(target_dir)/fuzz/$host/fuzz/fuzz
}

engine() { # TARGET ARGUMENT...
    FP_FUZZ=$1 "$fuzz" -max_len=4096 -timeout=20 -rss_limit_mb=1024 -verbosity=1 "${@:2}"
}

# Writes the committed inputs of a target to files, one per input.
seeds() { # TARGET
    local line folder=$home/seeds/$1 number=0
    rm -rf "$folder"
    mkdir -p "$folder" "$home/corpus/$1"
    while read -r line; do
        number=$((number + 1))
        printf '%b' "${line//??/\\x&}" >"$folder/$number"
    done <"$sources/$1.hex"
}

say "building the fuzz targets"
build
for target in "${targets[@]}"; do seeds "$target"; done

if [ "$mode" = renew ]; then
    for target in "${targets[@]}"; do
        work=$(mktemp -d "$home/renew.XXXXXX")
        # Compares inputs by the code that they reach, not by how often they reach it, to keep the corpus small.
        engine "$target" -merge=1 -use_counters=0 -use_value_profile=0 "$work" "$home/corpus/$target" "$home/seeds/$target" \
            >"$home/$target.log" 2>&1 || die "cannot merge the inputs of $target; see $home/$target.log"
        find "$work" -type f -size -2k -exec sh -c 'od -An -v -tx1 "$1" | tr -d " \n"; echo' _ {} \; |
            LC_ALL=C sort >"$sources/$target.hex"
        rm -rf "$work"
        say "$target: $(wc -l <"$sources/$target.hex") inputs"
    done
    exit 0
fi

say "fuzzing ${targets[*]} for $seconds s"
declare -A running=()
stop() { [ ${#running[@]} = 0 ] || kill "${running[@]}" 2>/dev/null || true; }
trap stop EXIT
trap 'exit 130' INT TERM
for target in "${targets[@]}"; do
    engine "$target" -max_total_time="$seconds" -artifact_prefix="$found/$target-" -print_final_stats=1 \
        "$home/corpus/$target" "$home/seeds/$target" >"$home/$target.log" 2>&1 &
    running[$target]=$!
done
failed=0
for target in "${targets[@]}"; do
    log=$home/$target.log
    if wait "${running[$target]}"; then
        printf '    %-10s %s\n' "$target" "$(grep -oE 'cov: .*' <<<"$(grep DONE "$log")" | tr -s ' ')" >&2
    else
        failed=1
        grep -vE 'NEW|REDUCE|pulse|WARNING|INFO' "$log" | tail -n 30 >&2
        input=$(sed -n 's/.*Test unit written to //p' "$log" | tail -n 1)
        printf 'fuzz.sh: %s failed; repeat this with\n  FP_FUZZ=%s %s %s\n' \
            "$target" "$target" "$fuzz" "${input:-(no input was kept; see $log)}" >&2
    fi
    unset "running[$target]"
done
exit "$failed"
