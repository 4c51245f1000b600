# Functions that the scripts in this directory share. Source this file; it also sets `repo`, the repository's path, and
# extends PATH.
# shellcheck shell=bash

set -euo pipefail
shopt -s inherit_errexit

repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# deps.sh installs Rust in ~/.cargo, and may unpack a static busybox in .local. These come first, because the
# distribution's may not do. Debian installs mke2fs in /usr/sbin or /sbin.
PATH="${HOME:-/root}/.cargo/bin:$repo/.local/busybox/usr/bin:$repo/.local/busybox/bin:$PATH:/usr/sbin:/sbin"

# What the scripts create must be readable for the users of VMs, and for the user who has called sudo.
umask 022

# git refuses another user's clone, because its settings could run programs. But this script comes from that clone.
if [ ! -O "$repo" ] && [ -z "${GIT_CONFIG_COUNT:-}" ]; then
    export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.directory GIT_CONFIG_VALUE_0=$repo
fi

# Start of the outermost script. `say` prints the time since then, also in scripts that the first one calls.
FP_BEGUN=${FP_BEGUN:-$EPOCHSECONDS}
export FP_BEGUN
say() { printf '==> %d:%02d %s\n' $(((EPOCHSECONDS - FP_BEGUN) / 60)) $(((EPOCHSECONDS - FP_BEGUN) % 60)) "$*" >&2; }
die() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; exit 1; }

# Prints the version in Cargo.toml. Fails if a client package has another one.
product_version() {
    local line
    line=$(grep -m 1 '^version = ' "$repo/Cargo.toml")
    grep -qFx "$line" "$repo/clients/python/pyproject.toml" || die "set $line in clients/python/pyproject.toml"
    grep -qFx "  \"version\": ${line#* = }," "$repo/clients/typescript/package.json" || die "set $line in clients/typescript/package.json"
    cut -d '"' -f 2 <<<"$line"
}

# Exists while the local cluster uses a release instead of a build (deploy/quickstart.sh --release).
# shellcheck disable=SC2034 # used by the scripts that source this file
unpacked_release=$repo/.local/release

target_dir() { printf '%s\n' "${CARGO_TARGET_DIR:-$repo/target}"; }

# Sets `fpagent` to the path of the agent's binary: FPAGENT if it is set, or else a build with PROFILE of Cargo.toml
# (default: dev), brought up to date. With `built`, an existing development build is used even if it is out of date.
find_fpagent() { # [PROFILE | built]
    if [ -n "${FPAGENT:-}" ]; then
        fpagent=$(command -v "$FPAGENT") || die "FPAGENT is set to $FPAGENT, which is not an executable program"
        return
    fi

    local profile=${1:-dev}
    [ "$profile" != built ] || profile=dev
    fpagent=$(profile_dir "$profile")/fpagent
    if [ "${1:-}" = built ] && [ -x "$fpagent" ]; then return; fi
    cargo_build "$profile"
}

# The directory with the agent of the newest release. Development checkouts have one next to them.
released_dir() {
    local directory=$repo/../shared/released
    [ -d "$directory" ] || directory=$repo/.local/released
    printf '%s\n' "${FP_RELEASED:-$directory}"
}

# Like find_fpagent, for tests. Also exports the agent with failpoints, which a binary in FPAGENT may lack.
# Sets `tested_profile`, which the results record. The mode `status` builds no optimized agent.
find_tested_agents() { # dev | checked, MODE
    tested_profile=$1
    [ -z "${FPAGENT:-}" ] || tested_profile=dev
    local profile=$tested_profile
    [ "$2" != status ] || profile=dev

    find_fpagent "${profile/#dev/built}"
    FP_TEST_FAILPOINTS_AGENT=${FP_TEST_FAILPOINTS_AGENT:-$(profile_dir "$profile")/fpagent}
    export FP_TEST_FAILPOINTS_AGENT
}

profile_dir() { # PROFILE
    printf '%s/%s\n' "$(target_dir)" "${1/#dev/debug}"
}

# Builds the agent with a profile of Cargo.toml. Cargo prints the progress.
cargo_build() ( # PROFILE [CARGO_OPTION...]
    command -v cargo >/dev/null || die "cargo is missing; deploy/deps.sh installs it"
    cd "$repo" || exit
    # Huge pages save the compiler most of its page faults.
    export MALLOC_CONF=${MALLOC_CONF:-thp:always,metadata_thp:always}

    if [ "$1" != dev ] && [ "$1" != checked ]; then
        # A package has its own copies of the compression libraries, and no features for tests.
        LZMA_API_STATIC=1 exec cargo build --no-default-features --profile "$@" >&2
    fi
    cargo build --profile "$@" >&2 || exit
    # Helpers run it as other users, also if Cargo has built it under a private umask.
    [ ! -e "$(profile_dir "$1")/fpagent" ] || chmod a+rx "$(profile_dir "$1")/fpagent"
)

# Succeeds if this process has a capability.
has_capability() { # NAME
    local -A numbers=([CHOWN]=0 [DAC_OVERRIDE]=1 [FOWNER]=3 [KILL]=5 [SETGID]=6 [SETUID]=7 [NET_ADMIN]=12 [SYS_CHROOT]=18
        [SYS_PTRACE]=19 [SYS_ADMIN]=21 [SYS_NICE]=23)
    (((0x$(awk '$1 == "CapEff:" { print $2 }' /proc/self/status) >> numbers[$1]) & 1))
}

# Exits with advice if agents cannot run here. Call this before any long step, with the script's own arguments.
require_agent_host() { # ARGUMENT...
    local capability command
    [ "$(uname -sm)" = "Linux x86_64" ] || die "Forky Pig needs Linux on x86-64, and this is $(uname -sm)"
    if [ "$EUID" != 0 ]; then
        command=$(printf ' %q' "$0" "$@")
        if command -v sudo >/dev/null; then command=sudo$command; else command=${command# } command="su -c ${command@Q}"; fi
        die "agents need root, because each VM runs as its own user. Run: $command"
    fi

    for capability in CHOWN DAC_OVERRIDE FOWNER KILL SETGID SETUID SYS_CHROOT; do
        has_capability $capability || die "agents need CAP_$capability: start the container with --cap-add $capability"
    done
    # The default of `fpagent run --vm-uid-base`.
    setpriv --reuid 1879048192 /bin/true 2>/dev/null ||
        die "this user namespace lacks the user ids of VMs: start the container as root, with --userns host"
    [[ ,$(findmnt --noheadings --output OPTIONS --target "$repo"), != *,noexec,* ]] ||
        die "$repo is mounted with noexec: move the clone, or run: mount -o remount,exec $(stat -c %m "$repo")"
}

# Lets the owner of the clone build in it after root has built there. The data of clusters and test hosts
# keeps its owners, which confine the VMs.
return_build_to_owner() {
    local path
    [ "$EUID" = 0 ] && [ ! -O "$repo" ] || return 0
    [ ! -d "$repo/.local" ] || chown --reference "$repo" "$repo/.local"
    for path in "$repo"/{target,.local/{busybox,cache,image,python,results},clients/python/forkypig,clients/typescript}; do
        [ ! -e "$path" ] || chown -R --no-dereference --from root --reference "$repo" "$path"
    done
}

# Succeeds if guests can run under KVM on this machine. Requires KVM's module for Intel or AMD: some hosts have a
# /dev/kvm of another module, with which no guest boots.
has_kvm() { [ -e /dev/kvm ] && { [ -e /sys/module/kvm_intel ] || [ -e /sys/module/kvm_amd ]; }; }

# Succeeds if this machine has npm, and a Node.js that E2B's TypeScript client accepts.
has_node() {
    command -v npm >/dev/null && command -v node >/dev/null &&
        printf 'v26\n%s\n' "$(node --version)" | sort --check=quiet --version-sort
}

has_static_busybox() { command -v busybox >/dev/null && ! ldd "$(command -v busybox)" >/dev/null 2>&1; }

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

debian_keys=/usr/share/keyrings/debian-archive-keyring.gpg

# Makes apt in this shell know only SUITE of Debian, whatever this system is. Keeps the package lists in DIR, and
# downloads them the first time. The system's own lists stay as they are.
use_debian_suite() { # SUITE DIR
    local apt=$2/apt-$1
    mkdir -p "$apt"/{lists,cache/archives}/partial
    printf 'deb [signed-by=%s] %s %s main\n' "$debian_keys" "$(mirror "$1")" "$1" >"$apt/list"
    printf '%s "%s";\n' APT::Sandbox::User root Dir::Etc::sourcelist "$apt/list" Dir::Etc::sourceparts - \
        Dir::State::lists "$apt/lists" Dir::State::status /dev/null Dir::Cache "$apt/cache" >"$apt/config"
    export APT_CONFIG=$apt/config
    compgen -G "$apt/lists/*Packages*" >/dev/null || apt-get update -qq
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
