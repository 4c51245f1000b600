#!/usr/bin/env bash
# Copies the durations of tests from the recorded results into the repository.
. "$(dirname "$0")/lib.sh"
. "$repo/deploy/results.sh"

usage() {
    cat <<'USAGE'
usage: deploy/save-durations.sh

Updates .config/durations with the last pass of each test that takes two seconds or more. Commit that file after a
long run. Other clones then start the longest tests first, and their --status shows when these tests last passed.

Environment:
  FP_RESULTS  directory of the results (default: .local/results)
USAGE
}

case "${1:-}" in
    '') ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 2 ;;
esac
compgen -G "$results/*.tsv" >/dev/null || die "$results has no results; run deploy/test.sh first"
save_durations
