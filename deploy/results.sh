# Keeps the results of tests, so that a later run of the same code skips what has passed. Sourced by test.sh and
# test-hosts.sh. docs/testing.md describes this for users.
#
# Each run appends to a file of its own in $results, so several machines can share that directory. A line has these fields,
# separated by tabs: time, outcome, seconds, code, commit, setting, test. deploy/record writes them.
# shellcheck shell=bash disable=SC2154

results=$(realpath -m "${FP_RESULTS:-$repo/.local/results}")
share=${FP_SHARE:-1/1}
[[ $share =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] && ((BASH_REMATCH[1] <= BASH_REMATCH[2])) ||
    die "FP_SHARE must name a part of the tests, such as 2/3"

# Prints a hash of all sources, also of the manual, because tests read that too. Without Git, no two runs count as equal.
hash_code() (
    cd "$repo" || exit
    {
        [ -z "${FPAGENT:-}" ] || sha256sum <"$(command -v "$FPAGENT")"
        git ls-files -z --cached --others --exclude-standard 2>/dev/null | LC_ALL=C sort -zu |
            xargs -0r sha256sum -- 2>/dev/null | grep . || echo "$EPOCHREALTIME"
    } | sha256sum | cut -c 1-16
)

# Call this before the build, so that a later edit does not count as tested.
begin_results() {
    mkdir -p "$results"
    code=$(set +o pipefail && hash_code)
    commit=$(git -C "$repo" describe --always --dirty 2>/dev/null || echo unknown)
    export FP_RESULTS_FILE=$results/$EPOCHSECONDS-$HOSTNAME-$$.tsv
    : >"$FP_RESULTS_FILE"
}

# Prints what else decides a result: the accelerator, and the variables that say how much the tests do.
setting() {
    local name words=${FP_TEST_ACCELERATOR:-}
    if [ -z "$words" ]; then if has_kvm; then words=kvm; else words=tcg; fi; fi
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

# Reads names of tests. Prints each test and each of its cases of pytest, with its state, the commit and the seconds of its
# last pass. The states are `passed`, `failed`, `earlier` and `never`.
describe_tests() {
    awk -F '\t' -v OFS='\t' -v code="$code" -v setting="$(setting)" '
        function show(name) {
            state = now[name] == "passed" || now[name] == "failed" ? now[name] : name in commit ? "earlier" : "never"
            print state, name in commit ? commit[name] : "-", name in seconds ? seconds[name] : "-", name
        }
        FILENAME != "-" {
            # A killed run may have left half a line.
            if (NF != 7 || $6 != setting) next
            if ($4 == code && $2 != "found") now[$7] = $2
            if ($2 == "passed") { commit[$7] = $5; seconds[$7] = $3 }
            if (split($7, parts, " > ") > 1 && !is_listed[$7]++) cases[parts[1]] = cases[parts[1]] "\t" $7
            next
        }
        {
            show($0)
            count = split(cases[$0], names, "\t")
            for (i = 2; i <= count; i++) show(names[i])
        }' <(sort -n -- "$results"/*.tsv) -
}

# Reads names of tests, and prints those of this machine's share.
own_share() { awk -v part="${share%/*}" -v parts="${share#*/}" '(NR - 1) % parts == part - 1'; }

# Reads names of tests, and prints those that have not passed with this code.
open_tests() { describe_tests | awk -F '\t' '$1 != "passed" && !index($4, " > ") { print $4 }'; }

# Reads names of tests, and prints their cases of pytest that have passed with this code.
passed_cases() { describe_tests | awk -F '\t' '$1 == "passed" && index($4, " > ") { print $4 }'; }

# Reads the output of describe_tests, and prints it for people. Fails unless all tests have passed.
report_tests() {
    sort -s -t $'\t' -k 1,1r | awk -F '\t' '
        { count[$1]++; printf "%-8s %-15s %7s  %s\n", $1, $2, $3 == "-" ? "-" : $3 " s", $4 }
        END {
            printf "%d passed with this code, %d failed, %d passed only with earlier code, %d never\n",
                count["passed"], count["failed"], count["earlier"], count["never"]
            exit count["passed"] != NR
        }'
}
