#!/usr/bin/env bash
# Runs a browser against the web console of a temporary cluster.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/console.sh readme|bench

Starts a temporary cluster of three agents, and uses its web console with Chromium. Needs Node.js 26 or newer.

  readme   writes the README's transcript and its screenshot, docs/console.png
  bench    measures the page's reaction time and memory with 1,000 VMs and 50 events a second; about 15 minutes
USAGE
}

case "$*" in
    readme | bench) ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 2 ;;
esac
has_node || die "install Node.js 26 or newer, with npm"
"$repo/deploy/deps.sh" --test
hash -r
image=$repo/.local/image/tiny
"$repo/deploy/build-image.sh" tiny "$image"
find_fpagent
work=$(mktemp -d /var/tmp/fpc.XXXXXX)
export FPAGENT=$fpagent
trap '"$repo/deploy/local-cluster.sh" down --vms --dir "$work" && rm -rf "$work"' EXIT
"$repo/deploy/local-cluster.sh" up --dir "$work" --base-port 7871 --http
eval "$("$repo/deploy/local-cluster.sh" env --dir "$work")"
# shellcheck source=/dev/null
. "$image/image.env"
"$fpagent" image import tiny --kernel "$image/vmlinuz" --initrd "$image/initrd" --disk "$image/disk.qcow2" \
    --cmdline "$CMDLINE" --ready-line "$READY_LINE"
cd "$repo/agent/services/console"
if [ "$1" = bench ]; then
    # Users run the browser on another computer. Here the agents, which have a higher priority, would starve it.
    for file in "$work"/node*/agent.pid; do taskset -apc 0 "$(cat "$file")" >/dev/null; done
    taskset -pc "1-$(($(nproc) - 1))" $$ >/dev/null
fi
npx playwright test --project "$1"
