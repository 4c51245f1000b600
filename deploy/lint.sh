#!/usr/bin/env bash
# Checks the format, the lints and the generated files of all code.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/lint.sh

Runs rustfmt, clippy, shellcheck, flake8, mypy, tsc, Biome and the tests of the web console, and checks that generated
files match their sources. First installs missing linters (deploy/deps.sh --lint). Changes no source file.
USAGE
}

case "$*" in
    -h | --help) usage; exit 0 ;;
    '') ;;
    *) usage >&2; exit 2 ;;
esac

lint_scripts() {
    local cache=${FP_CACHE:-$repo/.local/cache}
    say "running the linters of scripts"
    git grep -lzE '^#!/.*sh$' -- .ci agent deploy proto | xargs -0 shellcheck --external-sources --source-path=SCRIPTDIR --severity=warning
    git ls-files -z '*.py' | xargs -0 flake8 --max-line-length 120
    git ls-files -z '*.py' ':!clients' ':!examples' ':!tests/clients' ':!tests/programs' |
        xargs -0 mypy --strict --no-error-summary --cache-dir "$cache/mypy"
    # Only this Python has pytest. It lacks the wheels that these tests run.
    .local/python/bin/python -m mypy --strict --ignore-missing-imports --no-error-summary --cache-dir "$cache/mypy-programs" tests/programs
    (cd clients/python && "$repo/.local/python/bin/python" -m mypy --no-error-summary --cache-dir "$cache/mypy-client" \
        forkypig hatch_build.py ../../examples)
    product_version >/dev/null
}

lint_typescript() (
    cd agent/services/console
    sha256sum --check --quiet --strict dist/SHA256SUMS ||
        die "the web console's bundle does not match its sources: run 'npm run build' in agent/services/console"
    if has_node; then
        npm run --silent check
        npm run --silent --prefix "$repo/clients/typescript" check
    else
        say "skipped the checks of the web console and of the TypeScript package: they need Node.js 26 or newer, with npm"
    fi
)

lint_rust() {
    say "running rustfmt and clippy"
    cargo fmt --all --check
    deploy/generate.sh --check

    if [ "${RUSTC_WORKSPACE_WRAPPER:-}" = clippy-driver ]; then
        # .ci/run lets clippy compile the tests, which saves a second pass over all crates.
        cargo_build dev --quiet --workspace --all-targets
    else
        cargo clippy --quiet --workspace --all-targets --features fp-generator/compiler -- -D warnings
    fi
}

cd "$repo"
deploy/deps.sh
hash -r
trap 'wait; return_build_to_owner' EXIT

# Side by side, because a large crate keeps only one processor busy.
(
    # Our lints do not apply to cargo-nextest, which this may build.
    env -u RUSTC_WORKSPACE_WRAPPER deploy/deps.sh --lint
    lint_scripts
    lint_typescript
) &
others=$!
lint_rust
wait $others || die "a linter has failed: see above"
