# The Debian image: mmdebstrap's smallest system with systemd, OpenSSH, Python, git, our guest agent and QEMU's. Nothing
# in it wakes an idle guest. busybox provides missing commands, such as nc and ps. Sourced by build-image.sh.
# shellcheck shell=bash disable=SC2034,SC2154

# The network device keeps the kernel's name, eth0. The other words shorten the boot: they skip the search for
# partitions and the file system check.
cmdline_more=" net.ifnames=0 systemd.gpt_auto=0 fsck.mode=skip"

packages="acpid busybox-static git iproute2 kmod openssh-server python3 qemu-guest-agent systemd-sysv udev"
packages+=${FP_PACKAGES:+ $FP_PACKAGES}

# Disabled units. They would wait for the network, which only the guest agent configures, write to the disks of idle
# forks, or look for hardware that a VM does not have.
masked="
apt-daily.service apt-daily.timer apt-daily-upgrade.service apt-daily-upgrade.timer
dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer
systemd-tmpfiles-clean.timer systemd-random-seed.service systemd-update-utmp.service
systemd-update-utmp-runlevel.service systemd-pstore.service systemd-journal-flush.service
systemd-machine-id-commit.service systemd-networkd.service systemd-networkd.socket systemd-networkd-wait-online.service
systemd-logind.service systemd-firstboot.service systemd-hwdb-update.service
getty-static.service getty@tty1.service modprobe@.service
proc-sys-fs-binfmt_misc.automount systemd-binfmt.service
sys-fs-fuse-connections.mount sys-kernel-config.mount sys-kernel-debug.mount
sys-kernel-tracing.mount dev-hugepages.mount dev-mqueue.mount
systemd-ask-password-wall.path systemd-ask-password-console.path acpid.path
"

check_host() {
    [ "$(id -u)" = 0 ] || die "run this script as root: mmdebstrap must create files of all users"
    command -v mmdebstrap >/dev/null || die "mmdebstrap is missing; deploy/deps.sh --test installs it"
}

# Creates a Debian system with the packages in ROOT. Keeps mmdebstrap's result in the cache, so that nothing is
# downloaded again if only our own files have changed.
make_base() { # ROOT
    local root=$1 key archive site
    key=$(declare -f make_base slim | cat - <(printf '%s\n' "$packages") | sha256sum | cut -c 1-16)
    archive=$cache/debian-$key.tar.zst
    if [ ! -s "$archive" ]; then
        site=$(mirror bookworm)
        say "installing Debian with $packages"
        # Without the hook, apt would install Perl to merge /usr. Ubuntu's apt does not trust Debian's keys by itself.
        mmdebstrap --quiet --variant=minbase --include="${packages// /,}" --dpkgopt=force-unsafe-io \
            --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr bookworm "$root" \
            "deb [signed-by=$debian_keys] $site bookworm main" </dev/null
        rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
        slim "$root"
        tar -c --zstd --numeric-owner --sort=name -f "$work/base.tar.zst" -C "$root" .
        mv "$work/base.tar.zst" "$archive"
        rm -rf --one-file-system "$root"
    fi
    mkdir "$root"
    tar -x --zstd --numeric-owner -p -f "$archive" -C "$root"
}

# Deletes documentation and translations, apt's downloads and lists, logs, and files with this host's settings or keys.
slim() { # ROOT
    local root=$1
    rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/var/cache/debconf/*-old \
        "$root"/usr/share/{info,lintian,locale,man} "$root"/etc/ssh/ssh_host_* "$root"/etc/resolv.conf
    # Servers need their folders. With its folder, the journal would be written to disk.
    find "$root/var/log" \( ! -type d -o -name journal \) -delete
    find "$root/usr/share/doc" ! -type d ! -name copyright -delete
    find "$root/usr/share/doc" -mindepth 1 -type d -empty -delete
    mkdir -p "$root"/var/cache/apt/archives/partial "$root"/var/lib/apt/lists/partial "$root"/usr/share/{locale,man}
}

# Adds our own files, the systemd units and the kernel modules.
add_ours() { # ROOT
    local root=$1 units=$1/etc/systemd/system unit version module file
    # Copies files as root's. Keeps the owners and modes of directories that Debian already has.
    pack_sources debian | tar -x --touch -p --no-overwrite-dir -C "$root"
    install -m 755 "$fpguest" "$root/usr/local/bin/fpguest"
    add_agents_files "$root"
    : >"$root/etc/resolv.conf"
    : >"$root/etc/forkypig/ssh-host-keys"
    # On an overloaded host, the console's automatic login would time out and begin again without end.
    sed -i 's/^LOGIN_TIMEOUT.*/LOGIN_TIMEOUT 0/' "$root/etc/login.defs"

    for unit in $masked; do ln -sf /dev/null "$units/$unit"; done
    rm -rf "$units/timers.target.wants" "$units/getty.target.wants"
    ln -sf /lib/systemd/system/multi-user.target "$units/default.target"
    mkdir -p "$units"/{sysinit,multi-user}.target.wants
    ln -sf ../fpguest.service "$units/sysinit.target.wants/"
    for unit in forkypig-ready forkypig-host-key; do
        ln -sf "../$unit.service" "$units/multi-user.target.wants/"
    done
    ln -sf /lib/systemd/system/acpid.service "$units/multi-user.target.wants/"
    # systemd starts OpenSSH for each connection; ssh.socket.d explains why.
    rm -f "$units"/{sshd,multi-user.target.wants/ssh}.service
    mkdir -p "$units/sockets.target.wants"
    ln -sf /lib/systemd/system/ssh.socket "$units/sockets.target.wants/"

    # The initrd has already loaded these modules, but modprobe must find them, too. systemd loads autofs4, and
    # fpguest loads fuse for the first volume. The benchmark of volumes compares them with virtiofs.
    version=$(basename "$work"/kernel/lib/modules/*)
    for module in $modules autofs4 fuse virtiofs $(layer_module_files | xargs -r basename -s .ko); do
        file=$(module_file "$module")
        [ -z "$file" ] || install -D -m 644 "$file" "$root/lib/modules/$version/${file#*"/lib/modules/$version/"}"
    done
    cp "$work/kernel/lib/modules/$version"/modules.{builtin,builtin.modinfo,order} "$root/lib/modules/$version/"
    chroot "$root" depmod "$version" 2>"$work/depmod.log" || { cat "$work/depmod.log" >&2; die "depmod failed"; }

    # Without these timestamps, systemd assumes at boot that /usr was updated, and runs its update services.
    touch -r "$root/usr" "$root/etc/.updated" "$root/var/.updated"
}

build_image() {
    make_busybox_tree "$work/initrd.root" "$modules"
    cp -a "$sources/initrd/." "$work/initrd.root/"
    make_initrd "$work/initrd.root"
    make_base "$work/root"
    add_ours "$work/root"
    make_disk "$work/root" 4G 131072
}
