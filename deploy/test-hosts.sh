#!/usr/bin/env bash
# Runs tests on hosts with KVM and with other versions of QEMU than this machine has.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/test-hosts.sh kvm [--quick]
       deploy/test-hosts.sh default [--again | --status] [NAME...]
       deploy/test-hosts.sh intel
       deploy/test-hosts.sh variants [xfs | btrfs]
       deploy/test-hosts.sh large [NAME...]
       deploy/test-hosts.sh devices
       deploy/test-hosts.sh memory
       deploy/test-hosts.sh nfs
       deploy/test-hosts.sh qemu
       deploy/test-hosts.sh upgrade
       deploy/test-hosts.sh package DEB [OLDER_DEB]
       deploy/test-hosts.sh reboot DEB
       deploy/test-hosts.sh spot DEB
       deploy/test-hosts.sh container | sudo
       deploy/test-hosts.sh image | compose FILE
       deploy/test-hosts.sh run SUITE DIR [SECONDS [QEMU_OPTION...]]

Runs tests on hosts with KVM and with other versions of QEMU than this machine has. Needs root. Builds the
hosts' file systems in .local/hosts when they are first needed, from the mirror that this machine uses.

Commands:
  kvm      tests the fork engine and the most common uses under KVM. If this machine has no KVM, the tests
           run in an emulated Debian 13 host, whose CPU has AMD's virtualization. KVM behaves there as
           on real hardware, but measured times mean nothing. Then tests the engine with the kernel of Debian 12,
           which tracks writes in another way. Takes one to two hours; with --quick, runs only one test, in five
           minutes
  default  runs every test of CI's set that starts a guest under KVM, or those with a NAME in their name.
           Without KVM, emulated hosts share the tests, one host for each CPU and 6 GiB. Their clocks count
           instructions, so that time passes as on real hardware. Records its results and logs as deploy/test.sh
           does, and takes --again, --status, FP_RESULTS and FP_SHARE in the same way. Takes hours
  intel    takes guests through their whole life, and boots several CPU models, in an emulated host with Intel's
           virtualization. Takes about an hour
  variants takes guests through their life in two emulated AMD hosts: `xfs` has its data on XFS and runs
           QEMU 8.2; `btrfs` has its data on btrfs, and gives its guests Debian 13's kernel
  large    runs the tests of the fork engine and of transfers on this machine, with the threads and
           connections of a host with 64 CPUs
  devices  tests PCI devices in guests, in an emulated host with KVM, an IOMMU and two NVMe disks. Takes
           about ten minutes
  memory   lets forks write twice the memory of an emulated host with KVM and 1 GiB, and more than the limit of
           the agent's control group. Ends after an hour at most
  nfs      tests volumes on NFS 4.1 and 4.2, with the server and two clients of Linux in an emulated host. Takes
           about a quarter of an hour
  qemu     tests the fork engine with the QEMU of Ubuntu 24.04 (8.2.2), Debian 13 and Debian sid, on this
           machine's kernel. Also resumes a suspended VM with each of them. Takes 25 minutes
  upgrade  suspends a VM under KVM with the QEMU of Ubuntu 24.04, and resumes and forks it with that of Debian sid,
           in emulated AMD hosts. Takes ten minutes
  package  installs DEB, a package built by deploy/package.sh, in emulated hosts with KVM and the systemd of Debian 13
           and of sid. Upgrades it, and kills and restarts its agent, while VMs run. With OLDER_DEB, that package
           starts the VMs. Takes half an hour
  reboot   installs DEB in an emulated Debian 13 host with KVM, and reboots that host while a VM runs. Takes
           ten minutes
  spot     runs the cloud-init file of docs/scaling.md with DEB in an emulated Debian 13 host: with a wrong token,
           through a reboot, and through a shutdown whose power is cut after 30 s. Takes half an hour
  container
           runs the README's two commands from nothing, in a Debian 12 container with Docker's default
           capabilities and seccomp profile. Tests the last commit. Takes half an hour
  sudo     does the same as a user with sudo, in a Debian 13 with the packages of a standard installation
  image    starts the container image FILE (deploy/docker/build.sh) in such a container, and replaces the
           container while VMs run
  compose  runs the Compose file with the image FILE and Docker itself, in an emulated host with KVM
  run      runs DIR/run.sh in an emulated host with this SUITE of Debian, such as trixie. A copy of DIR is
           mounted there at /in. Exits with the script's exit code, or with 124 after SECONDS (default: 1200).
           QEMU_OPTIONs are added to the command line of the emulated host

Environment:
  FPAGENT   the agent's program to test (default: target/debug/fpagent, and target/checked/fpagent for
            `default`, brought up to date)
  FP_TEST_FAILPOINTS_AGENT
            the agent for the tests of `default` that need failpoints (default: the build)
  FP_HOSTS  the number of emulated hosts for `default`
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    kvm | default | intel | variants | large | devices | memory | nfs | qemu | upgrade | package | reboot | spot | container | sudo | image | compose | run) what=$1; shift ;;
    *) usage >&2; exit 2 ;;
esac

. "$repo/deploy/host/hosts.sh"
. "$repo/deploy/host/default.sh"
. "$repo/deploy/host/newcomers.sh"

# With fewer packages, Cargo would compile their dependencies again, with fewer features.
packages=(--workspace --exclude fp-bench)

copy_agent_and_image() { # FOLDER [IMAGE]
    install -D "$fpagent" "$1/fpagent"
    cp -r "$repo/.local/image/${2:-tiny}" "$1/tiny"
}

# Builds a test program, and prints its path.
test_program() { # PACKAGE PROGRAM
    (cd "$repo" && cargo test --quiet "${packages[@]}" --no-run --message-format json) |
        grep "#$1@" | grep "\"name\":\"$2\"" | grep -oP '"executable":"\K[^"]+' ||
        die "cannot build the test program $2 of $1"
}

# Copies test programs, the tiny image and the agent to FOLDER, and writes a run.sh there that runs the tests from any
# path. Each TEST is PACKAGE:PROGRAM[:NAME]. With NAME, only tests with NAME in their name run.
gather() { # FOLDER TEST...
    local folder=$1 test package program name path
    shift
    copy_agent_and_image "$folder"
    {
        printf 'here=$(cd "$(dirname "$0")" && pwd)\n'
        printf 'export FP_TEST_IMAGE=$here/tiny FPAGENT=$here/fpagent RUST_BACKTRACE=0 FP_TEST_BOOT_TIMEOUT=%s\n' "$boot_timeout"
        [ -z "${tracking:-}" ] || printf 'export FP_TEST_TRACKING=%s\n' "$tracking"
        [ -z "${accelerator:-}" ] || printf 'export FP_TEST_ACCELERATOR=%s\n' "$accelerator"
        # Tests create their files in these directories, whose paths are compiled in.
        printf 'mkdir -p %q %q; failed=0\n' "$(target_dir)/tmp" "$(target_dir)/tests"
        printf 'mountpoint -q /sys/kernel/debug || mount -t debugfs debug /sys/kernel/debug\n'
        printf 'qemu-system-x86_64 --version | head -n 1; uname -r\n'
        for test in "$@"; do
            IFS=: read -r package program name <<<"$test"
            path=$(test_program "$package" "$program")
            cp "$path" "$folder/$program"
            printf '"$here"/%s %s --test-threads %s || failed=1\n' "$program" "$name" "$threads"
        done
        printf 'exit $failed\n'
    } >"$folder/run.sh"
}

work=$(mktemp -d "${TMPDIR:-/var/tmp}/forkypig-hosts.XXXXXX")
chmod 711 "$work"
trap 'remove_container; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

for tool in mmdebstrap modprobe cpio mke2fs; do
    command -v "$tool" >/dev/null || die "$tool is missing; deploy/deps.sh --test installs it"
done
if [ "$what" = run ]; then
    [ $# -ge 2 ] || { usage >&2; exit 2; }
    make_host "$1"
    emulate "$1" "$2" "${3:-1200}" "${@:4}"
    exit
fi

if [ "$what" = package ]; then
    [ $# = 1 ] || [ $# = 2 ] || { usage >&2; exit 2; }
    install -D "$1" "$work/in/fpagent.deb"
    cp "${2:-$1}" "$work/in/older.deb"
    cp "$repo/deploy/host/package" "$work/in/run.sh"
    for name in systemd-sid systemd; do
        make_host $name
        say "testing the package in the emulated host $name"
        emulate $name "$work/in" 3600 "${counting_clock[@]}"
    done
    exit
fi

if [ "$what" = reboot ]; then
    [ $# = 1 ] || { usage >&2; exit 2; }
    install -D "$1" "$work/in/fpagent.deb"
    cp "$repo/deploy/host/reboot" "$work/in/run.sh"
    make_host systemd
    emulate systemd "$work/in" 3600 "${counting_clock[@]}" -action reboot=reset
    exit
fi

if [ "$what" = spot ]; then
    [ $# = 1 ] || { usage >&2; exit 2; }
    install -D "$1" "$work/in/fpagent.deb"
    cp "$repo/deploy/host/spot" "$work/in/run.sh"
    sed -n '/^#cloud-config/,/^```/p' "$repo/docs/scaling.md" | sed '$d' >"$work/in/user-data"
    disks=()
    for disk in first second; do
        mke2fs -q -t ext4 -L $disk "$work/$disk" 8G >/dev/null
        disks+=(-drive "file=$work/$disk,format=raw,if=virtio,cache=unsafe")
    done
    make_host systemd
    emulate systemd "$work/in" 5400 "${counting_clock[@]}" -action reboot=reset "${disks[@]}"
    exit
fi

case $what:$# in
    container:0) test_in_container; exit ;;
    sudo:0) test_with_sudo; exit ;;
    image:1) test_image "$1"; exit ;;
    compose:1) test_compose "$1"; exit ;;
    container:* | sudo:* | image:* | compose:*) usage >&2; exit 2 ;;
esac

[ "$what" != default ] || begin_results
# An emulated host needs almost twice as long with an agent that is not optimized.
mode=${1:-}
if [ "$what" = default ]; then find_tested_agents checked "${mode#--}"; else find_fpagent; fi
"$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny"

# Runs a script of deploy/host in an emulated host, with the agent, the tiny image and what else is in $work/in.
emulate_script() { # SCRIPT [QEMU_OPTION...]
    install -D "$repo/deploy/host/$1" "$work/in/run.sh"
    copy_agent_and_image "$work/in"
    make_host trixie
    emulate trixie "$work/in" 3600 "${@:2}"
}

# Fills $work/in for a run of deploy/host/life.
prepare_life() { # IMAGE OPTION...
    rm -rf "$work/in"
    copy_agent_and_image "$work/in" "$1"
    cp "$repo/deploy/host/life" "$work/in/"
    echo "exec /in/life ${*:2}" >"$work/in/run.sh"
}

if [ "$what" = default ]; then
    "$repo/deploy/deps.sh" --test-default
    test_default_set "$@"
    exit
fi

if [ "$what" = intel ]; then
    prepare_life tiny --cpu-models
    make_host trixie
    emulate_intel trixie "$work/in" 10800
    exit
fi

if [ "$what" = variants ]; then
    [[ "$*" =~ ^(xfs|btrfs|)$ ]] || die "there is no variant '$*'; choose xfs or btrfs"
    if [ "$*" != btrfs ]; then
        prepare_life tiny --file-system xfs
        make_host noble
        emulate noble "$work/in" 3600 "${counting_clock[@]}"
    fi
    if [ "$*" != xfs ]; then
        FP_KERNEL_SUITE=trixie "$repo/deploy/build-image.sh" tiny "$repo/.local/image/tiny-trixie"
        prepare_life tiny-trixie --file-system btrfs --cpu-models
        make_host trixie
        emulate trixie "$work/in" 3600 "${counting_clock[@]}"
    fi
    exit
fi

if [ "$what" = large ]; then
    # Only the build with failpoints reads FP_TEST_CPUS.
    fpagent=$(target_dir)/debug/fpagent
    cd "$repo"
    FP_TEST_CPUS=64 FPAGENT=$fpagent FP_TEST_FAILPOINTS_AGENT=$fpagent FPAGENT_GUEST=$repo/.local/image/tiny TMPDIR=/var/tmp \
        cargo nextest run "${packages[@]}" --profile all "$@" -E 'binary(=engine) or test(/^moving::a_running/)
            or binary(=forking) and test(/^(across_hosts|early|memory_layers|outrunning|replicas)::/)'
    exit
fi

if [ "$what" = memory ]; then
    emulate_script memory-peak -m 1G
    exit
fi

if [ "$what" = nfs ]; then
    path=$(test_program fp-volume volume)
    install -D "$path" "$work/in/volume"
    emulate_script nfs
    exit
fi

if [ "$what" = upgrade ]; then
    copy_agent_and_image "$work/in"
    cp "$repo/deploy/host/upgrade" "$work/in/"
    echo 'mkdir /in/data && mount LABEL=data /in/data && modprobe kvm_amd && ACCEL=kvm bash /in/upgrade' >"$work/in/run.sh"
    mke2fs -q -t ext4 -L data "$work/data" 8G >/dev/null
    for name in noble systemd-sid; do
        make_host $name
        emulate $name "$work/in" 3600 "${counting_clock[@]}" -drive "file=$work/data,format=raw,if=virtio"
    done
    exit
fi

if [ "$what" = qemu ]; then
    threads=$(nproc) failed=0 boot_timeout=60s
    gather "$work/in" fp-qemu:engine:{forks,layers,sharing,chains,stream,echo}:: fp-tests:guests:lifecycle::a_ \
        fp-qemu:engine:exact::copies fp-tests:forking:fork_servers::a_fork \
        fp-tests:forking:zygotes::copies fp-tests:guests:{sizes::one_snapshot,volumes::open_files::a_fork} \
        fp-tests:guests:screens::{a_picture,a_cd,fast_typing,the_pointer,watching}
    for name in noble trixie sid; do
        make_root "$name"
        say "testing the engine with $name's QEMU"
        in_chroot "$name" "$work/in" || failed=1
    done
    # Each newer QEMU resumes a VM that the oldest has suspended. sid's cannot follow trixie's: see docs/hosts.md.
    cp "$repo/deploy/host/upgrade" "$work/in/run.sh"
    for name in trixie sid; do
        rm -rf "$work/in/data"
        in_chroot noble "$work/in" && in_chroot "$name" "$work/in" || failed=1
    done
    exit $failed
fi

# One test at a time, because the emulated host has only one processor.
threads=1 accelerator=kvm boot_timeout=5m
if [ "$what" = devices ]; then
    gather "$work/in" 'fp-tests:cluster:kills::devices:: --ignored --nocapture'
    cp -r "$repo/docs" "$work/in"
    cp "$(target_dir)/debug/fpagent" "$work/in/fpagent-failpoints"
    mv "$work/in/run.sh" "$work/in/tests.sh"
    # The test looks for these files where they were when it was compiled.
    cat >"$work/in/run.sh" <<RUN
mkdir -p "$repo/tests"
ln -s /in/docs "$repo/"
export FP_TEST_FAILPOINTS_AGENT=/in/fpagent-failpoints
modprobe nvme
FP_TEST_DEVICES='0000:00:10.0 0000:00:11.0' bash /in/tests.sh
RUN
    hardware=(-device 'intel-iommu,caching-mode=on')
    for disk in 10:first 11:second; do
        truncate -s 64M "$work/${disk#*:}"
        hardware+=(-drive "file=$work/${disk#*:},format=raw,if=none,id=${disk#*:}"
            -device "nvme,addr=${disk%:*},serial=${disk#*:},drive=${disk#*:}")
    done
    make_host trixie
    emulate trixie "$work/in" 3600 "${hardware[@]}" "${counting_clock[@]}"
    exit
fi
if [ "${1:-}" = --quick ]; then
    gather "$work/in-lives" fp-tests:guests:lifecycle::a_microvm_with_one_processor_lives
else
    gather "$work/in" fp-tests:guests:memory_is_gone fp-qemu:engine:{forks,layers,echo}:: \
        fp-tests:guests:starters::vms_of_one_starter fp-tests:guests:sizes::one_snapshot fp-qemu:engine:sharing:: \
        fp-tests:guests:volumes::open_files::a_fork_reads fp-qemu:engine:clocks:: fp-tests:guests:huge_pages:: \
        fp-tests:guests:screens::{a_guest_and_its_fork,a_program,the_pointer}
    gather "$work/in-lives" fp-tests:guests:{clocks::,lifecycle::a_,lifecycle::three_nodes}
    # Also now, so that both hosts test the same code, even if a developer changes it in the meantime.
    say "skipping the test of early bases with Linux 6.1: it merges a process's memory, which that kernel cannot do"
    tracking=marks gather "$work/in-older" 'fp-qemu:engine:forks:: --skip created_early' fp-qemu:engine:layers:: \
        fp-qemu:engine:exact::a_microvm_with_one_processor fp-qemu:engine:sharing::
fi
if has_kvm; then
    say "testing with this machine's KVM"
    bash "$work/in-lives/run.sh"
    [ "${1:-}" = --quick ] || bash "$work/in/run.sh"
    exit
fi
make_host trixie
# By the real clock, the periodic work of unoptimized agents takes much of the emulated processor. A call then takes too
# long to measure a guest's clock. A fork of 4 GiB must find room.
say "testing the life of guests in an emulated host with KVM"
emulate trixie "$work/in-lives" 10800 -m 6G "${counting_clock[@]}"
[ "${1:-}" != --quick ] || exit 0

say "testing the fork engine in an emulated host with KVM"
emulate trixie "$work/in" 5400 -m 6G

make_host older
say "testing in an emulated host with KVM and the kernel of Debian 12"
emulate older "$work/in-older" 2400
