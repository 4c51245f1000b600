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
  cloud.raw     starts with a BIOS and with UEFI
  uefi.raw      the same disk, without the boot loader for a BIOS
  networkd.raw  the same system as cloud.raw, whose cloud-init writes settings for systemd-networkd
  plain.raw     the same system, without cloud-init. The user root has the password "test"
  sata.raw      like plain.raw, with Debian's kernel for PCs, without its virtio drivers and a serial console. Its
                screen is blue at the login, and green in the shell of root, who has no password
  openrc.raw    the same system, with OpenRC and busybox's init instead of systemd, as Alpine has
  bare.raw      the same system, with an init that only prints a login prompt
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
packages+=,openssh-server,sudo,iproute2,e2fsprogs,python3,zstd,grub-common,busybox
stamp=$({ cat "$0" && printf '%s' "$packages"; } | sha256sum)
[ "$(cat "$out/.stamp" 2>/dev/null)" != "$stamp" ] || { say "the disks in $out are up to date"; exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

root=$work/root uuid=5f0a1c5e-1f4c-4c7e-9a53-6a3f2b6f0001
say "installing Debian with cloud-init"
mmdebstrap --quiet --variant=apt --include="$packages" --aptopt='APT::Install-Recommends "false"' \
    --dpkgopt=force-unsafe-io bookworm "$root" "deb [trusted=yes] $(mirror bookworm) bookworm main" >&2
printf 'UUID=%s / ext4 defaults 0 1\n' $uuid >"$root/etc/fstab"
printf 'debian\n' >"$root/etc/hostname"
: >"$root/etc/machine-id"
# The disk has no locales.
echo 'locale: false' >"$root/etc/cloud/cloud.cfg.d/90-locale.cfg"
rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/usr/share/{doc,man,locale}/* "$root"/etc/ssh/ssh_host_*
mkdir -p "$root/boot/grub/fonts"
cp "$root/usr/share/grub/unicode.pf2" "$root/boot/grub/fonts/"
# The settings of Debian's cloud images. The last two parameters only shorten the boot.
cat >"$root/etc/default/grub" <<GRUB
GRUB_TIMEOUT=0
GRUB_TERMINAL_OUTPUT="gfxterm serial"
GRUB_SERIAL_COMMAND="serial --speed=115200"
GRUB_CMDLINE_LINUX="console=tty0 console=ttyS0,115200 cryptomgr.notests noreplace-smp"
GRUB
# grub-mkconfig asks about the disk, which does not exist yet. It wants to see a disk's UUID in /dev.
mv "$root/usr/sbin/grub-probe" "$work/"
cat >"$root/usr/sbin/grub-probe" <<PROBE
#!/bin/sh
case \$* in
    *=device*) echo /dev/vda1 ;;
    *=fs_uuid*) echo $uuid ;;
    *=fs\ * | *=fs | *-t\ fs\ *) echo ext2 ;;
    *=partmap*) echo gpt ;;
esac
PROBE
chmod 755 "$root/usr/sbin/grub-probe"
mkdir -p "$root/dev/disk/by-uuid"
: >"$root/dev/disk/by-uuid/$uuid"
unshare --mount sh -c 'mount -t proc proc "$0/proc" && chroot "$0" grub-mkconfig' "$root" >"$root/boot/grub/grub.cfg"
mv "$work/grub-probe" "$root/usr/sbin/"
rm -r "$root/dev/disk"
cp -r /usr/lib/grub/{i386-pc,x86_64-efi} "$root/boot/grub/"

# Writes the boot loader for one kind of firmware. As after grub-install, it only finds its folder; the module `normal`
# then reads the settings and starts their terminals.
loader() { # FORMAT FILE [MODULE...]
    printf 'search.fs_uuid %s root\nset prefix=($root)/boot/grub\n' $uuid >"$work/loader.cfg"
    grub-mkimage -O "$1" -o "$2" -c "$work/loader.cfg" -p /boot/grub part_gpt ext2 search_fs_uuid "${@:3}"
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

echo 'system_info: {network: {renderers: [networkd], activators: [networkd]}}' >"$root/etc/cloud/cloud.cfg.d/99-test.cfg"
chroot "$root" systemctl --quiet enable systemd-networkd
file_system
disk "$out/networkd.raw" bios

chroot "$root" dpkg --purge --force-depends cloud-init >/dev/null
rm -rf "$root"/etc/cloud "$root"/var/lib/cloud
chroot "$root" sh -c 'echo root:test | chpasswd; ssh-keygen -A' >/dev/null
cat >"$root/etc/netplan/all.yaml" <<'NET'
network: {version: 2, ethernets: {cards: {match: {name: "e*"}, dhcp4: true}}}
NET
chmod 600 "$root/etc/netplan/all.yaml"
file_system
disk "$out/plain.raw" bios

# The next packages must match the disk's system, and not this one.
use_debian_suite bookworm "$work"

# Writes the disk from a copy of the system. The kernel for clouds has no drivers for plain hardware.
sata_disk() {
    local system_root=$root root=$work/sata package version
    cp -a "$system_root" "$root"
    rm -r "$root"/boot/{vmlinuz,initrd.img,config,System.map}-* "$root"/usr/lib/modules/*

    package=$(apt-cache depends linux-image-amd64 | awk '$1 == "Depends:" { print $2; exit }')
    version=${package#linux-image-}
    (cd "$root" && apt-get download -qq -o APT::Sandbox::User=root "$package")
    dpkg-deb --fsys-tarfile "$root/$package"_*.deb | tar -x --keep-directory-symlink -C "$root" \
        --exclude='*virtio*' --exclude='*/kernel/sound' --exclude='*/drivers/'{gpu,iio,infiniband,media,net/wireless,staging}
    rm "$root/$package"_*.deb

    chroot "$root" passwd -qd root
    printf '\033[44m\033[2J' >"$root/etc/issue"
    echo 'setterm --background green --cursor off --clear all' >"$root/root/.bash_profile"

    echo MODULES=list >"$root/etc/initramfs-tools/conf.d/few"
    printf '%s\n' ahci sd_mod ext4 crc32c_generic >>"$root/etc/initramfs-tools/modules"
    chroot "$root" sh -ec 'depmod "$0"; mkinitramfs -o "/boot/initrd.img-$0" "$0"' "$version"
    cat >"$root/boot/grub/grub.cfg" <<GRUB
linux /boot/vmlinuz-$version root=UUID=$uuid ro quiet cryptomgr.notests noreplace-smp
initrd /boot/initrd.img-$version
boot
GRUB
    file_system
    disk "$out/sata.raw" bios
    rm -r "$root"
}
sata_disk

# Debian cannot install OpenRC beside systemd's init.
(cd "$work" && apt-get download -qq -o APT::Sandbox::User=root openrc libeinfo1 librc1)
for deb in "$work"/*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$root"; done
ln -sf /bin/busybox "$root/sbin/init"
cat >"$root/etc/inittab" <<'INIT'
::sysinit:/bin/mount -o remount,rw /
::sysinit:/sbin/openrc sysinit
::wait:/sbin/openrc default
::respawn:/sbin/agetty ttyS0
INIT
file_system
disk "$out/openrc.raw" bios

rm "$root/sbin/init" "$root"/{sbin/openrc-run,lib/systemd/systemd}
printf '#!/bin/sh\nprintf "login: " >/dev/ttyS0\nexec sleep infinity\n' >"$root/sbin/init"
chmod 755 "$root/sbin/init"
file_system
disk "$out/bare.raw" bios

printf '%s\n' "$stamp" >"$out/.stamp"
say "$out: $(cd "$out" && du -h ./*.raw | awk '{printf "%s %s  ", $2, $1}')"
