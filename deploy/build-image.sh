#!/usr/bin/env bash
# Builds a guest image: kernel, initrd and root disk. Does nothing if the inputs have not changed. Starts no VM and
# leaves no mounts behind, so it also runs in a container.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-image.sh tiny|debian OUT_DIR

Builds a guest image in OUT_DIR. Does nothing if the image there is up to date.

Images:
  tiny          busybox and fpguest, which is also the guest's init. Boots in seconds to a root shell on the
                serial console. The initrd contains the same programs, so a guest also runs without a disk.
                Disk size: 1 GiB. Its kernel and initrd also start container images
  debian        Debian 12 with systemd, OpenSSH and Python. mmdebstrap builds it from the Debian mirror
                that this machine uses. Must be built as root. Disk size: 4 GiB. For tests only: the serial
                console is a root shell without a password. SSH accepts only keys; the guest generates its
                host key when it first boots

Files in OUT_DIR:
  vmlinuz       Debian's kernel for virtual machines, unpacked
  initrd        static busybox and the virtio modules; continues from the disk if there is one
  disk.qcow2    the root disk, with an ext4 file system
  modules.tar.zst
                only for tiny: kernel modules that each container image gets
  image.env     shell variables for `fpagent image import`: CMDLINE, the kernel command line, and
                READY_LINE, the line that the guest prints on its console when it has booted

Both images run the guest agent. Every fork runs the programs in the guest's /etc/forkypig/fork.d/, and gets its own
SSH host keys if the guest has some.

The tiny guest has test programs, which words on its kernel command line start:
  fp.pulse              write a checksummed record to the console, the file /var/lib/pulse and memory every
                        100 ms
  fp.pulse=MS           do this every MS milliseconds
  fp.pulse=all          do this every 20 ms on each processor N, with the file /var/lib/pulse.N, and also
                        write to the raw disk: 4 MiB per processor, from 1 GiB on, where the file system
                        ends. Needs fp.grow=off and a disk that is larger than the image's
  fp.beat[=MS]          print a mark on the console every MS milliseconds (default: 50); takes little
                        processor time
  fp.churn[=MIB]        rewrite MIB MiB of memory (default: 64) at full speed, on all processors
  fp.churn-disk         rewrite a file of 16 MiB on the disk at full speed
  fp.equal=MIB          fill MIB MiB of memory with equal pages, before the guest is ready
  fp.fill=MIB           fill MIB MiB of memory once, then print "fp.fill done"
  fp.rate=MIB           with fp.fill: rewrite MIB MiB of this memory each second
  fp.agent=off          do not run the guest agent
  fp.grow=off           do not grow the root file system to the size of its disk
  fp.reseed=off         do not reseed the random number generators of running programs in forks
  fp.echo               instead of the guest agent, run a program that sends back everything it receives on
                        the virtio serial port org.forkypig.agent
  fp.hostile=KIND       instead of the guest agent, run a program that violates its protocol, to test the
                        host; `fptest --help` lists the kinds

Environment:
  FP_CACHE   directory that keeps downloaded kernel packages, fpguest and mmdebstrap's result
             (default: .local/cache in the repository)
  FP_KERNEL_SUITE
             the release of Debian whose kernel the tiny image gets, such as trixie (default: this system's,
             or bookworm on another distribution)
  FP_PACKAGES
             further packages for the Debian image, such as postgresql
  TMPDIR     directory where the image is assembled (default: /tmp). The disk is a sparse file of 1 GiB,
             for debian 4 GiB
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    tiny | debian) kind=$1 ;;
    *) usage >&2; exit 2 ;;
esac
[ $# = 2 ] || { usage >&2; exit 2; }

sources=$repo/deploy/guest
mkdir -p "$2"
out=$(cd "$2" && pwd)
cache=${FP_CACHE:-$repo/.local/cache}
mkdir -p "$cache"
cache=$(realpath "$cache")
. "$repo/deploy/image/common.sh"
# shellcheck source=deploy/image/tiny.sh
. "$repo/deploy/image/$kind.sh"

for tool in apt-get dpkg-deb cpio mke2fs qemu-img cargo flock lz4 objcopy readelf xz zstd; do
    command -v "$tool" >/dev/null || die "$tool is missing; deploy/deps.sh installs it"
done
check_host

# The lock makes concurrent builds of an image wait for each other.
exec 9>"$out/.lock"
flock 9
work=$(mktemp -d "${TMPDIR:-/tmp}/forkypig-image.XXXXXX")
trap remove_work EXIT
trap 'exit 130' INT TERM

find_busybox
kernel=$(kernel_deb)
say "building fpguest"
fpguest=$(build_fpguest)
stamp=$({
    basename "$kernel"
    cat "$0" "$repo"/deploy/image/{common,"$kind"}.sh "$fpguest" "${fpguest%/*}/fptest" "$busybox" "$kernel"
    pack_sources initrd
    pack_sources "$kind"
} | sha256sum | cut -d ' ' -f 1)
if [ "$(cat "$out/.stamp" 2>/dev/null)" = "$stamp" ] &&
    [ -s "$out/vmlinuz" ] && [ -s "$out/initrd" ] && [ -s "$out/disk.qcow2" ] && [ -s "$out/image.env" ]; then
    say "$out is up to date"
    exit 0
fi

say "building the image from $(basename "$kernel")"
unpack_kernel "$kernel"
unpack_bzimage "$work"/kernel/boot/vmlinuz-* "$work/vmlinuz"
build_image
# Without KVM, a guest also needs tsc_early_khz=KHZ, the frequency of the host's time stamp counter. The agent adds it.
# Otherwise a guest on microvm can measure it only with the PIT, which fails on a busy host, and then the boot hangs.
# crypto_kdf108_init only tests the kernel's own code, and clearing all memory that the kernel allocates is a protection
# that these images do not need. Each takes a tenth of a boot without KVM. noreplace-smp saves almost as much: with one
# processor, the kernel would remove the lock prefixes from its code one by one. Naming AppArmor turns TOMOYO off, which
# has no rules here, but examines each program that starts.
cat >"$work/image.env" <<ENV
CMDLINE="console=ttyS0 quiet panic=-1 reboot=t cryptomgr.notests initcall_blacklist=crypto_kdf108_init init_on_alloc=0 noreplace-smp security=apparmor$cmdline_more"
READY_LINE="forkypig-guest ready"
ENV
[ "$kind" != tiny ] || echo CONTAINERS=3 >>"$work/image.env"

rm -f "$out/.stamp"
for file in vmlinuz initrd disk.qcow2 modules.tar.zst image.env; do
    [ -e "$work/$file" ] || continue
    chmod 644 "$work/$file"
    mv "$work/$file" "$out/$file"
done
printf '%s\n' "$stamp" >"$out/.stamp"
say "$out: $(cd "$out" && du -h vmlinuz initrd disk.qcow2 | awk '{printf "%s %s  ", $2, $1}')"
