# `test-hosts.sh default`: runs each test of CI's set that starts a guest under KVM. Sourced by test-hosts.sh.
# shellcheck shell=bash disable=SC2154

. "$repo/deploy/results.sh"
# In the directory of the results.
logs=logs-$HOSTNAME

# Prints the program and the name of each selected test of CI's set, and copies the programs to FOLDER.
list_tests() { # FOLDER NEXTEST_ARGUMENT...
    local suites='."rust-suites"[] | .tests = (.testcases | map_values(select(."filter-match".status == "matches")) | keys)'
    local program path
    (cd "$repo" && cargo nextest list --profile ci --cargo-quiet "${packages[@]}" --message-format json "${@:2}") >"$work/list.json"

    jq -r "$suites"' | select(.tests != []) | "\(."binary-id") \(."binary-path")"' "$work/list.json" |
        while read -r program path; do cp "$path" "$1/$program"; done
    jq -r "$suites"' | "\(."binary-id") \(.tests[])"' "$work/list.json"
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
    list_tests "$folder" -E "kind(test) and (package(fp-tests) or package(fp-qemu)) and not ($excluded)" "${@:2}" |
        own_share >"$folder/selected"
    [ -s "$folder/selected" ] || die "no test of CI's set matches ${*:2}"

    cp "$FP_TEST_FAILPOINTS_AGENT" "$folder/fpagent-failpoints"
    ! cmp -s "$folder"/fpagent{,-failpoints} || ln -f "$folder"/fpagent{,-failpoints}
    cp "$(target_dir)/x86_64-unknown-linux-gnu/guest/fpguest" "$repo"/deploy/{host/worker,record} "$folder/"
    cp "$repo/deploy/host/mirror" "$folder/run.sh"
    target_dir >"$folder/target-dir"
    cat >"$folder/environment" <<ENVIRONMENT
export PATH=\$PATH:${PATH@Q} FP_RELEASED=${released@Q} TMPDIR=/var/tmp RUST_BACKTRACE=0 FP_TEST_ACCELERATOR=kvm
export FPAGENT=\$here/fpagent FP_TEST_FAILPOINTS_AGENT=\$here/fpagent-failpoints
export FP_TEST_IMAGE=\$here/tiny FPAGENT_GUEST=\$here/tiny FPAGENT_GUEST_PROGRAM=\$here/fpguest
export FP_RESULTS_KEY=$(printf %q "$(results_key)")
logs=${logs@Q} run=$(basename "$FP_RESULTS_FILE" .tsv)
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

# Reads names of tests, and prints them by the time of their last pass, the longest first. Those that have never passed lead.
longest_first() {
    describe_tests | awk -F '\t' '!index($4, " > ") { print ($3 == "-" ? 1e6 : $3) "\t" $4 }' | sort -s -g -r -k 1,1 | cut -f 2
}

test_default_set() { # [--again | --status] [NAME...]
    local mode=open folder=$work/in open
    export FP_TEST_ACCELERATOR=kvm
    case ${1:-} in --again | --status) mode=${1#--}; shift ;; esac
    prepare_workers "$folder" "$@"

    case $mode in
        status) describe_tests <"$folder/selected" | report_tests; return ;;
        again) record_tests open <"$folder/selected" ;;
    esac
    open_tests <"$folder/selected" | longest_first >"$folder/tests"
    if [ -s "$folder/tests" ]; then
        say "running $(wc -l <"$folder/tests") of $(wc -l <"$folder/selected") tests under KVM"
        rm -rf "${results:?}/$logs"
        mkdir "$results/$logs"
        if has_kvm; then bash "$folder/worker" "$results"; else emulate_workers "$folder"; fi
        end_results
    fi

    mapfile -t open < <(open_tests <"$folder/selected")
    [ ${#open[@]} = 0 ] || printf 'failed or not run: %s\n' "${open[@]}" >&2
    say "$(($(wc -l <"$folder/selected") - ${#open[@]})) of $(wc -l <"$folder/selected") tests have passed"
    [ ${#open[@]} = 0 ] || die "the logs are in $results/$logs; the same command runs only these tests again"
}
