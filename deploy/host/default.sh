# `test-hosts.sh default`: runs each test of CI's set that starts a guest under KVM. Sourced by test-hosts.sh.
# shellcheck shell=bash disable=SC2154

results=$hosts/results

# Prints the program and the name of each selected test of CI's set, and copies the programs to FOLDER.
list_tests() { # FOLDER NEXTEST_ARGUMENT...
    local suites='."rust-suites"[] | .tests = (.testcases | map_values(select(."filter-match".status == "matches")) | keys)'
    local program path
    (cd "$repo" && cargo nextest list --profile ci --cargo-quiet "${packages[@]}" --message-format json "${@:2}") >"$work/list.json"

    jq -r "$suites"' | select(.tests != []) | "\(."binary-name") \(."binary-path")"' "$work/list.json" |
        while read -r program path; do cp "$path" "$1/$program"; done
    jq -r "$suites"' | "\(."binary-name") \(.tests[])"' "$work/list.json"
}

# Fills FOLDER for deploy/host/worker. It gets copies of the programs, so a build during the run changes nothing.
prepare_workers() { # FOLDER NEXTEST_ARGUMENT...
    local folder=$1 released excluded
    released=$(released_dir)
    excluded=$(grep -v '^#' "$repo/deploy/host/without-guests")
    if [ ! -d "$released" ]; then
        say "skipping the tests of released versions: $released does not exist (FP_RELEASED)"
        excluded+=' or test(/^upgrades::released::/)'
    fi

    copy_agent_and_image "$folder"
    list_tests "$folder" -E "kind(test) and (package(fp-tests) or package(fp-qemu)) and not ($excluded)" "${@:2}" >"$folder/tests"
    [ -s "$folder/tests" ] || die "no test of CI's set matches ${*:2}"

    cp "${FP_TEST_FAILPOINTS_AGENT:-$(target_dir)/debug/fpagent}" "$folder/fpagent-failpoints"
    ! cmp -s "$folder"/fpagent{,-failpoints} || ln -f "$folder"/fpagent{,-failpoints}
    cp "$(target_dir)/x86_64-unknown-linux-gnu/guest/fpguest" "$repo/deploy/host/worker" "$folder/"
    cp "$repo/deploy/host/mirror" "$folder/run.sh"
    git -C "$repo" describe --always --dirty >"$folder/commit"
    target_dir >"$folder/target-dir"
    cat >"$folder/environment" <<ENVIRONMENT
export PATH=\$PATH:${PATH@Q} FP_RELEASED=${released@Q} TMPDIR=/var/tmp RUST_BACKTRACE=0 FP_TEST_ACCELERATOR=kvm
export FPAGENT=\$here/fpagent FP_TEST_FAILPOINTS_AGENT=\$here/fpagent-failpoints
export FP_TEST_IMAGE=\$here/tiny FPAGENT_GUEST=\$here/tiny FPAGENT_GUEST_PROGRAM=\$here/fpguest
ENVIRONMENT
}

# Runs workers in emulated hosts, which have one CPU each.
emulate_workers() { # FOLDER
    local memory_gib=6 fitting number
    fitting=$(awk -v each=$memory_gib '/^MemAvailable/ { print int($2 / 1048576 / each) }' /proc/meminfo)
    ((fitting > 0)) || die "an emulated host needs $memory_gib GiB of free memory"

    make_host trixie
    for number in $(seq "${FP_HOSTS:-$((fitting < $(nproc) ? fitting : $(nproc)))}"); do
        mkdir "$work/$number"
        work=$work/$number emulate trixie "$1" 21600 -m ${memory_gib}G "${counting_clock[@]}" \
            -virtfs local,path=/,mount_tag=outer,security_model=none,readonly=on,multidevs=remap \
            -virtfs "local,path=${results//,/,,},mount_tag=results,security_model=none" &
    done
    wait
}

# Prints the directories for the results of those tests of FOLDER that have not passed.
open_results() { # FOLDER
    local program test
    while read -r program test; do
        [ -e "$results/$program::$test/passed" ] || printf '%s\n' "$results/$program::$test"
    done <"$1/tests"
}

test_default_set() { # [--resume] [NAME...]
    local open total
    if [ "${1:-}" = --resume ]; then shift; else rm -rf "$results"; fi
    mkdir -p "$results"
    prepare_workers "$work/in" "$@"
    total=$(wc -l <"$work/in/tests")

    mapfile -t open < <(open_results "$work/in")
    if [ ${#open[@]} != 0 ]; then
        say "running ${#open[@]} of $total tests under KVM"
        rm -rf "${open[@]}"
        if has_kvm; then bash "$work/in/worker" "$results"; else emulate_workers "$work/in"; fi
    fi

    mapfile -t open < <(open_results "$work/in")
    [ ${#open[@]} = 0 ] || printf 'failed or not run: %s/log\n' "${open[@]}" >&2
    say "$((total - ${#open[@]})) of $total tests passed"
    [ ${#open[@]} = 0 ] || die "\`deploy/test-hosts.sh default --resume\` runs only the others again"
}
