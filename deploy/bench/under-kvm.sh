#!/usr/bin/env bash
# Runs a command in DIR on a host with KVM: on this machine, or else with a copy of DIR in an emulated host.
#
# usage: deploy/bench/under-kvm.sh DIR COMMAND...
. "$(dirname "$0")/../lib.sh"

dir=$1
shift
if has_kvm; then
    cd "$dir"
    exec "$@"
fi

# Waits for an emulated disk would pass in real time, and so depend on this machine's load. A RAM disk has none.
cat >"$dir/run.sh" <<RUN
set -e
modprobe brd rd_nr=1 rd_size=$((16 << 20))
mkfs.ext4 -q -m 0 -E nodiscard,assume_storage_prezeroed=1 /dev/ram0
mount /dev/ram0 /srv
cp -a /in/. /srv
mount --bind /srv /var/tmp
# KVM only polls for an idle vCPU while nothing else can run, but that is slow to emulate.
echo 0 >/sys/module/kvm/parameters/halt_poll_ns
cd /srv
# Ends the line that the firmware has begun.
echo
exec ${*@Q}
RUN

options=(-m 10G)
# Each repetition of a string instruction counts. With these features, programs would copy and clear single bytes.
[ "${FP_CLOCK:-}" = real ] || options+=(-icount 'shift=0,sleep=on' -cpu 'max,svm=on,la57=off,erms=off,fsrm=off,fsrs=off')
exec "$repo/deploy/test-hosts.sh" run trixie "$dir" 3600 "${options[@]}" 2>&1
