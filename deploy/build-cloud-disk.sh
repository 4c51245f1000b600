#!/usr/bin/env bash
# Builds a Debian disk like those that distributions offer for clouds.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/build-cloud-disk.sh OUT_DIR

Builds Debian 12 disks like those that distributions offer for clouds, for tests: with a GPT, GRUB, an EFI
system partition, cloud-init and OpenSSH. Does nothing if the disks are up to date. Needs root, and takes
about a minute.

Files in OUT_DIR:
  cloud.raw   starts with a BIOS and with UEFI
  uefi.raw    the same disk, without the boot loader for a BIOS
  plain.raw   the same system as cloud.raw, without cloud-init. The user root has the password "test"
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    '' | -*) usage >&2; exit 2 ;;
esac
mkdir -p "$1"
out=$(cd "$1" && pwd)
[ "$(id -u)" = 0 ] || die "run this script as root: mmdebstrap must create files of all users"
for tool in mmdebstrap sfdisk grub-mkimage mcopy mkfs.vfat mke2fs; do
    command -v "$tool" >/dev/null || die "$tool is missing; deploy/deps.sh --test installs it"
done
packages=linux-image-cloud-amd64,systemd-sysv,udev,dbus,cloud-init,cloud-guest-utils,netplan.io,systemd-resolved
# With zstd, the initrd is packed and unpacked much faster than with gzip.
packages+=,openssh-server,sudo,iproute2,e2fsprogs,python3,zstd
stamp=$({ cat "$0" && printf '%s' "$packages"; } | sha256sum)
[ "$(cat "$out/.stamp" 2>/dev/null)" != "$stamp" ] || { say "the disks in $out are up to date"; exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

root=$work/root uuid=5f0a1c5e-1f4c-4c7e-9a53-6a3f2b6f0001
say "installing Debian with cloud-init"
# The locale and the language of apt are set, because cloud-init would otherwise create them in the first boot.
mmdebstrap --quiet --variant=apt --include="$packages" --aptopt='APT::Install-Recommends "false"' \
    --dpkgopt=force-unsafe-io bookworm "$root" "deb [trusted=yes] $(mirror bookworm) bookworm main" >&2
printf 'UUID=%s / ext4 defaults 0 1\n' $uuid >"$root/etc/fstab"
printf 'debian\n' >"$root/etc/hostname"
: >"$root/etc/machine-id"
rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/usr/share/{doc,man,locale}/* "$root"/etc/ssh/ssh_host_*
mkdir -p "$root/boot/grub"
# The last two parameters only shorten the boot.
cat >"$root/boot/grub/grub.cfg" <<GRUB
linux /boot/$(basename "$root"/boot/vmlinuz-*) root=UUID=$uuid ro console=tty0 console=ttyS0,115200 cryptomgr.notests noreplace-smp
initrd /boot/$(basename "$root"/boot/initrd.img-*)
boot
GRUB

# Writes the boot loader for one kind of firmware.
loader() { # FORMAT FILE [MODULE...]
    printf 'search --no-floppy --fs-uuid --set=root %s\nconfigfile ($root)/boot/grub/grub.cfg\n' $uuid >"$work/loader.cfg"
    grub-mkimage -O "$1" -o "$2" -c "$work/loader.cfg" -p /boot/grub \
        part_gpt ext2 fat linux normal configfile search search_fs_uuid "${@:3}"
}

# The partitions have the same numbers and places as in Debian's images. The root partition is the last one, so that it
# can grow. Sizes are in sectors.
bios=2048 esp=8192 system=40960 size=$((4 << 20))

# Writes the content of $root as a file system.
file_system() {
    rm -f "$work/system"
    truncate -s $(((size - system - 2048) * 512)) "$work/system"
    mke2fs -q -t ext4 -U $uuid -d "$root" "$work/system"
}
write() { # DISK SECTOR FILE
    dd if="$3" of="$1" bs=64K oflag=seek_bytes seek=$(($2 * 512)) conv=notrunc,sparse status=none
}
# Writes a number of four bytes, least significant byte first.
number() { # DISK POSITION NUMBER
    # shellcheck disable=SC2059 # the format is the data
    printf "$(printf '\\x%02x\\x%02x\\x%02x\\x%02x' $(($3 & 255)) $(($3 >> 8 & 255)) $(($3 >> 16 & 255)) $(($3 >> 24)))" |
        dd of="$1" bs=1 seek="$2" conv=notrunc status=none
}

# Writes a disk with the last result of `file_system`.
disk() { # DISK [bios]
    rm -f "$1"
    truncate -s $((size * 512)) "$1"
    sfdisk --quiet "$1" <<TABLE
label: gpt
1 : start=$system, size=$((size - system - 2048)), type=0FC63DAF-8483-4772-8E79-3D69D8477DE4
14 : start=$bios, size=$((esp - bios)), type=21686148-6449-6E6F-744E-656564454649
15 : start=$esp, size=$((system - esp)), type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B
TABLE
    write "$1" $esp "$work/esp"
    write "$1" $system "$work/system"
    [ "${2:-}" = bios ] || return 0
    # GRUB's first sector, without its partition table. It must know where the rest of GRUB is, and so must the rest.
    dd if=/usr/lib/grub/i386-pc/boot.img of="$1" bs=440 count=1 conv=notrunc status=none
    write "$1" $bios "$work/core"
    number "$1" 92 $bios
    number "$1" $((bios * 512 + 500)) $((bios + 1))
}

say "building the disks"
loader i386-pc "$work/core" biosdisk
loader x86_64-efi "$work/efi"
truncate -s $(((system - esp) * 512)) "$work/esp"
mkfs.vfat "$work/esp" >/dev/null
mmd -i "$work/esp" ::/EFI ::/EFI/BOOT
mcopy -i "$work/esp" "$work/efi" ::/EFI/BOOT/BOOTX64.EFI
file_system
disk "$out/uefi.raw"
disk "$out/cloud.raw" bios

chroot "$root" dpkg --purge --force-depends cloud-init >/dev/null
rm -rf "$root"/etc/cloud "$root"/var/lib/cloud
chroot "$root" sh -c 'echo root:test | chpasswd; ssh-keygen -A' >/dev/null
cat >"$root/etc/netplan/all.yaml" <<'NET'
network: {version: 2, ethernets: {cards: {match: {name: "e*"}, dhcp4: true}}}
NET
chmod 600 "$root/etc/netplan/all.yaml"
file_system
disk "$out/plain.raw" bios

printf '%s\n' "$stamp" >"$out/.stamp"
say "$out: $(cd "$out" && du -h ./*.raw | awk '{printf "%s %s  ", $2, $1}')"
