#!/usr/bin/env bash
# Plants bugs in the rules that guard data, and checks that a quick test notices each.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/mutants.sh COMMIT [OPTION...]
       deploy/mutants.sh --rules [OPTION...]

Changes one thing at a time in the code, such as `&&` to `||`, and runs the quick tests of its crate. Prints each
such mutant that they miss, and then exits with an error. Installs cargo-mutants in .local when it first runs.

With COMMIT, changes the lines of `domain` and of the node's planner that differ from that commit. With --rules,
changes all rules that evict, restore or start. OPTIONs are passed to `cargo mutants`.

Examples:
  deploy/mutants.sh HEAD                  # the uncommitted changes of tracked files
  deploy/mutants.sh origin/main
  deploy/mutants.sh --rules --shard 0/4   # the first quarter
  deploy/mutants.sh --rules --iterate     # only those that the last run has missed
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    --rules) ;;
    '' | -*) usage >&2; exit 2 ;;
esac
cd "$repo"
home=$repo/.local/mutants planner=agent/node/control/src/reconcile/plan
mkdir -p "$home"

if [ "$1" = --rules ]; then
    selection=(--file={domain/src/{retention,apply/eviction,apply/ha}.rs,"$planner"/vm.rs})
else
    git diff --no-ext-diff --no-color --src-prefix=a/ --dst-prefix=b/ "$1" -- domain/src "$planner" >"$home/change.diff"
    selection=(--in-diff "$home/change.diff")
fi

deploy/deps.sh --test-default
if [ ! -x "$home/bin/cargo-mutants" ]; then
    say "building cargo-mutants"
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --quiet --locked --root "$home" cargo-mutants@27.1.0
fi

# The mutants are built in a copy of the sources, and must not reach the usual build.
unset CARGO_TARGET_DIR
CARGO_INCREMENTAL=1 NEXTEST_PROFILE=mutants PROPTEST_RNG_SEED=1 PROPTEST_MAX_SHRINK_ITERS=0 PROPTEST_DISABLE_FAILURE_PERSISTENCE=1 \
    "$home/bin/cargo-mutants" mutants --workspace --gitignore=true --test-tool nextest --output "$home" "${selection[@]}" "${@:2}" -- --lib
