# Functions that the scripts in this directory share. Source this file; it also sets `repo`, the repository's path, and
# extends PATH.
# shellcheck shell=bash

set -euo pipefail
shopt -s inherit_errexit

repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# deps.sh installs Rust in ~/.cargo. This directory comes first, because the distribution's Rust may be older. Debian
# installs mke2fs in /usr/sbin or /sbin.
PATH="${HOME:-/root}/.cargo/bin:$PATH:/usr/sbin:/sbin"

# Start of the outermost script. `say` prints the time since then, also in scripts that the first one calls.
FP_BEGUN=${FP_BEGUN:-$EPOCHSECONDS}
export FP_BEGUN
say() { printf '==> %d:%02d %s\n' $(((EPOCHSECONDS - FP_BEGUN) / 60)) $(((EPOCHSECONDS - FP_BEGUN) % 60)) "$*" >&2; }
die() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; exit 1; }

# Prints the version in Cargo.toml. Fails if the Python package has another one.
product_version() {
    local line
    line=$(grep -m 1 '^version = ' "$repo/Cargo.toml")
    grep -qFx "$line" "$repo/clients/python/pyproject.toml" || die "set $line in clients/python/pyproject.toml"
    cut -d '"' -f 2 <<<"$line"
}

# Exists while the local cluster uses a release instead of a build (deploy/quickstart.sh --release).
# shellcheck disable=SC2034 # used by the scripts that source this file
unpacked_release=$repo/.local/release

target_dir() { printf '%s\n' "${CARGO_TARGET_DIR:-$repo/target}"; }

# Sets `fpagent` to the path of the agent's program: FPAGENT if it is set, or else a build with PROFILE of Cargo.toml
# (default: quick), brought up to date. With `built`, an existing quick build is used even if it is out of date.
find_fpagent() { # [PROFILE | built]
    local profile=${1:-quick}
    [ "$profile" != built ] || profile=quick
    if [ -n "${FPAGENT:-}" ]; then
        fpagent=$(command -v "$FPAGENT") || die "FPAGENT is set to $FPAGENT, which is not an executable program"
        return
    fi
    # shellcheck disable=SC2034 # used by the scripts that source this file
    fpagent=$(target_dir)/$profile/fpagent
    if [ "${1:-}" = built ] && [ -x "$fpagent" ]; then return; fi
    build_fpagent "$profile"
}

# Builds the agent with a profile of Cargo.toml. Cargo prints the progress.
build_fpagent() { # PROFILE
    command -v cargo >/dev/null || die "cargo is missing; deploy/deps.sh installs it"
    (cd "$repo" && cargo build --profile "$1" --package fpagent >&2)
}

# Sets how Cargo compiles the tests. Scripts with different settings would each build everything again.
use_test_compiler() {
    # Saving what makes the next build faster slows this one, and needs many codegen units, each with its own copy of inlined
    # functions. Developers who build often set CARGO_INCREMENTAL=1.
    export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
    [ "$CARGO_INCREMENTAL" = 1 ] || export CARGO_PROFILE_DEV_CODEGEN_UNITS=2

    # clippy-driver is the compiler with clippy's lints. `cargo clippy` would compile every crate once more, to check it.
    export CLIPPY_ARGS=-Dwarnings RUSTC_WORKSPACE_WRAPPER=$repo/deploy/compile-for-tests.sh
}

# Succeeds if guests can run under KVM on this machine. Requires KVM's module for Intel or AMD: some hosts have a
# /dev/kvm of another module, with which no guest boots.
has_kvm() { [ -e /dev/kvm ] && { [ -e /sys/module/kvm_intel ] || [ -e /sys/module/kvm_amd ]; }; }

# Succeeds if this machine has npm, and a Node.js that E2B's TypeScript client accepts.
has_node() {
    command -v npm >/dev/null && command -v node >/dev/null &&
        printf 'v20.18\n%s\n' "$(node --version)" | sort --check=quiet --version-sort
}

# Prints the code name of the distribution's release, such as bookworm or noble, or nothing if there is none.
codename() { (. /etc/os-release 2>/dev/null && printf '%s' "${VERSION_CODENAME:-}") || true; }

# Prints the URL of the mirror from which apt on this machine gets SUITE of Debian, or else any suite of Debian. Prints
# the URL of Debian's own mirror if apt uses none. Each mirror also has the backports of its suites.
mirror() { # SUITE
    local site
    site=$(apt-get indextargets --format '$(SITE)|$(CODENAME)' 2>/dev/null | sed -n "s/|$1\$//p" | head -n 1)
    if [ -z "$site" ]; then
        site=$(apt-get indextargets --format '$(SITE)|$(ORIGIN)' 2>/dev/null | sed -n 's/|Debian$//p' | head -n 1)
    fi
    printf '%s\n' "${site:-http://deb.debian.org/debian}"
}

# Prints the values of a string field in the JSON on standard input, one per line. Does not decode escape sequences, so
# use it only for names, ids and states.
json_strings() { # FIELD
    grep -oE "\"$1\": *\"[^\"]*\"" | sed -E 's/^"[^"]*": *"(.*)"$/\1/' || true
}

# Repeats a command until it succeeds. Fails after SECONDS. Prints nothing itself.
wait_until() { # SECONDS COMMAND...
    local end=$((SECONDS + $1))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$end" ] || return 1
        sleep 0.1
    done
}
