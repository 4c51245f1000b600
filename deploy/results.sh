# Keeps the results of tests, so that a later run of the same code skips what has passed. Sourced by test.sh and
# test-hosts.sh. docs/testing.md describes this for users.
#
# Each run appends to a file of its own in $results, so several machines can share that directory. A line has these fields,
# separated by tabs: time, outcome, seconds, code, commit, setting, test. The last line of a test counts. Its outcome
# is `passed`, `failed`, or `open` if the test must run again.
# shellcheck shell=bash disable=SC2154

results=$(realpath -m "${FP_RESULTS:-$repo/.local/results}")
# The last pass of each slow test, for clones that have no results yet. deploy/save-durations.sh writes it.
durations=$repo/.config/durations
share=${FP_SHARE:-1/1}
[[ $share =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] && ((BASH_REMATCH[1] <= BASH_REMATCH[2])) ||
    die "FP_SHARE must name a part of the tests, such as 2/3"

# Prints a hash of all sources, also of the manual, because tests read that too. Without Git, no two runs count as equal.
hash_code() (
    set +o pipefail
    cd "$repo" || exit
    {
        for program in "${programs[@]}"; do sha256sum <"$(command -v "$program")"; done
        git ls-files -z --cached --others --exclude-standard -- . ':!.config/durations' 2>/dev/null |
            LC_ALL=C sort -zu | xargs -0r sha256sum -- 2>/dev/null | grep . || echo "$HOSTNAME $$ $FP_BEGUN"
    } | sha256sum | cut -c 1-16
)

# Call this before the build, so that a later edit does not count as tested.
begin_results() {
    mkdir -p "$results"
    programs=(${FPAGENT:+"$FPAGENT"} ${FPAGENT_CLIENT:+"$FPAGENT_CLIENT"} ${FP_TEST_FAILPOINTS_AGENT:+"$FP_TEST_FAILPOINTS_AGENT"})
    code=$(hash_code)
    commit=$(git -C "$repo" describe --always --dirty 2>/dev/null || echo unknown)
    export FP_RESULTS_FILE=$results/$EPOCHSECONDS-$HOSTNAME-$$.tsv
    : >"$FP_RESULTS_FILE"
}

# Prints what else decides a result: the accelerator, the agent's profile, and the variables that say how much the tests do.
setting() {
    local name words=${FP_TEST_ACCELERATOR:-}
    if [ -z "$words" ]; then if has_kvm; then words=kvm; else words=tcg; fi; fi
    [ "${tested_profile:-dev}" = dev ] || words+=" $tested_profile"
    for name in "${!FP_@}" ${FPAGENT_CLIENT:+FPAGENT_CLIENT}; do
        case $name in
            FP_BEGUN | FP_CACHE | FP_HOSTS | FP_RELEASED | FP_RESULTS* | FP_SHARE) ;;
            FP_TEST_ACCELERATOR | FP_TEST_FAILPOINTS_AGENT | FP_TEST_RUN) ;;
            *) words+=" $name=${!name}" ;;
        esac
    done
    printf '%s\n' "$words"
}

# Prints the value of FP_RESULTS_KEY, for deploy/record.
results_key() { printf '%s\t%s\t%s\n' "$code" "$commit" "$(setting)"; }

# Reads names of tests, and gives them an outcome.
record_tests() { # OUTCOME [SECONDS]
    awk -v start="${EPOCHREALTIME//[!0-9]/}\t$1\t${2:-0}\t$(results_key)" '{ print start "\t" $0 }' >>"$FP_RESULTS_FILE"
}

# Opens the tests of this run again.
discard_results() { # REASON
    say "the results of this run do not count, because $1"
    awk -F '\t' -v OFS='\t' -v now="${EPOCHREALTIME//[!0-9]/}" '$2 == "passed" { $1 = now; $2 = "open"; print }' \
        "${FP_RESULTS_FILE%.tsv}"*.tsv >"$FP_RESULTS_FILE.new"
    cat "$FP_RESULTS_FILE.new" >>"$FP_RESULTS_FILE"
    rm "$FP_RESULTS_FILE.new"
}

# Call this at the end of a run.
end_results() { [ "$(hash_code)" = "$code" ] || discard_results "the sources have changed meanwhile"; }

# Prints the lines of all runs, oldest first. The saved durations come first, as passes of an unknown code.
all_results() {
    [ ! -e "$durations" ] || awk -F '\t' -v OFS='\t' '!/^#/ { print 0, "passed", $1, "-", $2, $3, $4 }' "$durations"
    sort -s -n -- "$results"/*.tsv
}

# Reads names of tests. Prints each test and each of its cases of pytest, with its state, the commit and the seconds of its
# last pass. The states are the outcomes with this code, `earlier` and `never`.
describe_tests() {
    awk -F '\t' -v OFS='\t' -v code="$code" -v setting="$(setting)" '
        function show(name) {
            state = name in now ? now[name] : name in commit ? "earlier" : "never"
            print state, name in commit ? commit[name] : "-", name in seconds ? seconds[name] : "-", name
        }
        FILENAME != "-" {
            # A killed run may have left half a line.
            if (NF != 7) next
            # A saved duration names only the accelerator.
            if ($6 != setting && !($4 == "-" && index(setting, $6) == 1)) next
            if ($4 == code) now[$7] = $2
            if ($2 == "passed") { commit[$7] = $5; seconds[$7] = $3 }
            if (split($7, parts, " > ") > 1 && !is_listed[$7]++) cases[parts[1]] = cases[parts[1]] "\t" $7
            next
        }
        {
            show($0)
            count = split(cases[$0], names, "\t")
            for (i = 2; i <= count; i++) show(names[i])
        }' <(all_results) -
}

# Reads names of tests, and prints those of this machine's share. Only the name decides, because machines may skip different tests.
own_share() {
    LC_ALL=C awk -v part="${share%/*}" -v parts="${share#*/}" '
        BEGIN { for (i = 1; i < 256; i++) number[sprintf("%c", i)] = i }
        { hash = 0; for (i = length; i > 0; i--) hash = (hash * 31 + number[substr($0, i, 1)]) % 1000003 }
        hash % parts == part - 1'
}

# Reads names of tests, and prints those that have not passed with this code.
open_tests() { describe_tests | awk -F '\t' '$1 != "passed" && !index($4, " > ") { print $4 }'; }

# Reads the output of describe_tests, and prints it for people. Fails unless all tests have passed.
report_tests() {
    sort -s -t $'\t' -k 1,1r | awk -F '\t' '
        { count[$1]++; printf "%-8s %-15s %7s  %s\n", $1, $2, $3 == "-" ? "-" : $3 " s", $4 }
        END {
            printf "%d passed with this code, %d failed, %d open, %d passed only with earlier code, %d never\n",
                count["passed"], count["failed"], count["open"], count["earlier"], count["never"]
            exit count["passed"] != NR
        }'
}

# Adds the last pass of each test to the saved durations, unless it took less than two seconds.
save_durations() {
    local lines
    lines=$(all_results | awk -F '\t' -v OFS='\t' '
        NF == 7 && $2 == "passed" && !index($7, " > ") {
            sub(/ .*/, "", $6)
            last[$6, $7] = sprintf("%.0f", $3) OFS $5 OFS $6 OFS $7
        }
        END { for (test in last) if (last[test] + 0 >= 2) print last[test] }' | LC_ALL=C sort -t $'\t' -k 3,3 -k 1,1nr -k 4)
    printf '%s\n' '# Seconds, commit, accelerator and name of the last pass of each slow test. Written by deploy/save-durations.sh.' \
        "$lines" >"$durations"
}
