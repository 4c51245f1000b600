# Functions that both guest images share. Sourced by build-image.sh, which sets `sources` and `cache`, and later
# `busybox`, `work` and `fpguest`. Each image has its own file next to this one, which defines
#   check_host      exits with an error if this host cannot build the image
#   build_image     creates $work/initrd and $work/disk.qcow2 from the unpacked kernel in $work/kernel
#   cmdline_more    more words for the kernel command line, with a space before each
# shellcheck shell=bash disable=SC2154

# Kernel modules. A module comes after those that it depends on. Modules that are built into the kernel are skipped.
pci_modules="virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci"
# The initrd loads these modules before it mounts the disk. pvpanic is one of them, to report early panics to the host.
disk_modules="virtio_ring virtio virtio_mmio $pci_modules pvpanic pvpanic-mmio pvpanic-pci virtio_blk"
modules="$disk_modules virtio-rng virtio_console failover net_failover virtio_net virtio_balloon evdev button"
# The pointer of a screen. Loaded only in VMs that have one.
screen_module=virtio_input
# Loaded only for application layers. Which modules erofs needs depends on the kernel, so these may be missing.
layer_modules="libcrc32c netfs erofs overlay"

is_debian() { grep -qx ID=debian /etc/os-release; }

# Sets `busybox` to the path of Debian's static busybox, since other distributions choose other commands. Downloads that of
# Debian 13 in place of Debian 12's, which crashes for `wget -T`.
find_busybox() {
    local status=0 deb
    has_static_busybox || die "a static busybox is missing; deploy/deps.sh provides it"
    busybox=$(command -v busybox)
    # No server listens on port 0.
    { "$busybox" wget -T 1 -O /dev/null http://127.0.0.1:0/; } 2>/dev/null || status=$?
    if is_debian && [ "$status" != 139 ]; then return; fi

    deb=$(is_cached busybox-static || use_debian_suite trixie "$work"; fetch_package busybox-static)
    dpkg-deb -x "$deb" "$work/busybox"
    busybox=$work/busybox/usr/bin/busybox
}

# Builds fpguest and, next to it, fptest, or copies them from the cache if their inputs have not changed. Prints the path of
# fpguest.
build_fpguest() {
    local target=x86_64-unknown-linux-gnu folder key program
    folder=$(target_dir)/$target/guest
    key=$(cd "$repo" && { rustc -vV && find Cargo.{lock,toml} deploy/image/common.sh guest tests/guest -type f -print0 |
        LC_ALL=C sort -z | xargs -0 sha256sum; } | sha256sum | cut -c 1-16)
    if [ -d "$cache/fpguest-$key" ]; then
        for program in fpguest fptest; do
            cmp -s "$cache/fpguest-$key/$program" "$folder/$program" || install -D "$cache/fpguest-$key/$program" "$folder/$program"
        done
    else
        # Cargo must not take a program from the cache for its own result.
        rm -f "$folder"/{fpguest,fptest}
        RUSTFLAGS="-C target-feature=+crt-static -C relocation-model=static" \
            cargo_build guest --quiet --package fpguest --package fp-test-guest --bins --target $target
        rm -rf "$cache"/fpguest-*
        install -D -t "$cache/fpguest.$$" "$folder"/{fpguest,fptest}
        mv -T "$cache/fpguest.$$" "$cache/fpguest-$key"
    fi
    printf '%s\n' "$folder/fpguest"
}

# Prints the name of the package with the newest kernel for virtual machines, or nothing if apt knows none.
kernel_package() {
    apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/.*Depends: \(linux-image-[0-9].*\)/\1/p' | head -n 1
}

# Prints the path of the kernel's package, and downloads it unless the cache has it. Guests get Debian's kernel on every
# system: it is the tested one, and Ubuntu's package for virtual machines lacks modules that they need, such as pvpanic.
kernel_deb() {
    local suite=${FP_KERNEL_SUITE:-} package
    is_debian || suite=${suite:-bookworm}
    [ -z "$suite" ] || use_debian_suite "$suite" "$cache"

    package=$(kernel_package)
    if [ -z "$package" ] || ! fetch_package "$package"; then
        # apt's package lists are missing, or name a version that the mirror no longer has.
        apt-get update -qq
        package=$(kernel_package)
        [ -n "$package" ] && fetch_package "$package" || die "cannot download the kernel of linux-image-cloud-amd64"
    fi
}

is_cached() { compgen -G "$cache/$1_*.deb" >/dev/null; }

# Prints the path of a package in the cache, and downloads it if necessary.
fetch_package() { # PACKAGE
    if ! is_cached "$1"; then
        say "downloading $1"
        (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root "$1") && mv "$work/$1"_*.deb "$cache/" || return
    fi
    printf '%s\n' "$cache/$1"_*.deb | sort -V | tail -n 1
}

# Unpacks the kernel into $work/kernel. Decompresses the modules, because busybox's insmod cannot.
unpack_kernel() { # DEB
    dpkg-deb -x "$1" "$work/kernel"
    [ -e "$work/kernel/lib" ] || ln -s usr/lib "$work/kernel/lib"
    find "$work/kernel/" -name '*.ko.xz' -exec xz -d {} +
    find "$work/kernel/" -name '*.ko.zst' -exec zstd -q -d --rm {} +
}

# Prints the path of a module's file in the unpacked kernel, or nothing if the module is built into the kernel.
module_file() { # MODULE
    local file
    file=$(find "$work/kernel/lib/modules/" -name "$1.ko" | head -n 1)
    if [ -z "$file" ]; then
        grep -q "/$1.ko$" "$work"/kernel/lib/modules/*/modules.builtin || die "the kernel has no module $1"
    fi
    printf '%s' "$file"
}

# Prints the paths of the modules for application layers.
layer_module_files() {
    local module erofs needed
    erofs=$(find "$work/kernel/lib/modules/" -name erofs.ko)
    needed=erofs,overlay,$([ -z "$erofs" ] || tr '\0' '\n' <"$erofs" | sed -n 's/^depends=//p')
    for module in $layer_modules; do
        [[ ,$needed, != *,$module,* ]] || find "$work/kernel/lib/modules/" -name "$module.ko"
    done
}

# Writes the kernel from a compressed BZIMAGE to FILE, as the ELF file that it contains. QEMU starts this file directly,
# and the guest does not have to unpack it: without KVM, this saves a third of the boot. A kernel without an entry point
# for this (PVH) stays compressed.
unpack_bzimage() { # BZIMAGE FILE
    local sectors offset length start magic tool
    # Linux's x86 boot protocol: setup_sects, payload_offset and payload_length.
    sectors=$(od -An -tu1 -j 497 -N 1 "$1")
    read -r offset length < <(od -An -tu4 -j 584 -N 8 "$1")
    start=$(((sectors + 1) * 512 + offset))
    magic=$(od -An -tx1 -j $start -N 4 "$1")
    case "$magic" in
        ' 02 21 4c 18') tool=lz4 ;;
        ' 28 b5 2f fd') tool=zstd ;;
        ' fd 37 7a 58') tool=xz ;;
        ' 1f 8b 08 '*) tool=gzip ;;
        *) die "$1 is compressed in an unknown way:$magic" ;;
    esac
    # The kernel's build appends the unpacked size, which these tools do not expect. It is part of gzip's own format.
    [ $tool = gzip ] || length=$((length - 4))
    dd if="$1" iflag=skip_bytes,count_bytes skip=$start count=$length bs=1M status=none | $tool -dc >"$2"
    if ! readelf --notes "$2" | grep -q 'note type: (0x00000012)'; then
        say "this kernel has no PVH entry point: guests unpack it themselves"
        cp "$1" "$2"
    fi
}

# Creates an initrd's files in ROOT: busybox with links for all its commands, and all modules. The initrd's init loads
# DISK_MODULES.
make_busybox_tree() { # ROOT DISK_MODULES
    local root=$1 applet module file
    mkdir -p "$root"/{bin,sbin,usr/bin,usr/sbin,etc,proc,sys,dev,run,tmp,mnt,lib/modules}
    install -m 755 "$busybox" "$root/bin/busybox"
    for applet in $("$busybox" --list-full); do
        [ "$applet" = bin/busybox ] || ln -sf /bin/busybox "$root/$applet"
    done
    for module in $modules $screen_module; do
        file=$(module_file "$module")
        # objcopy drops the module's signature, whose check takes a tenth of a boot without KVM. The check protects
        # nothing here, because kernel and modules come from the same image. The kernel reports itself as tainted (E).
        [ -z "$file" ] || objcopy --strip-debug "$file" "$root/lib/modules/$module.ko"
    done
    # shellcheck disable=SC2086 # one word per line
    printf '%s\n' $2 >"$root/etc/modules.disk"
}

# Writes an archive of a directory of deploy/guest. Its owners and modes depend neither on who has cloned the repository,
# nor on their umask.
pack_sources() { # DIRECTORY
    tar -c -C "$sources/$1" --sort=name --mtime=@0 --owner=0 --group=0 --mode=u=rwX,go=rX,a-s .
}

# Creates the files that the guest agent expects.
add_agents_files() { # ROOT
    mkdir -p "$1"/etc/forkypig/{fork,attach,detach}.d
    # The guest agent sets the machine id only if this file exists.
    : >"$1/etc/machine-id"
}

make_initrd() { # ROOT
    # Fixed timestamps and a fixed order make the initrd reproducible.
    find "$1" -exec touch -h -d @0 {} +
    (cd "$1" && find . -print0 | LC_ALL=C sort -z |
        cpio --null --create --format=newc --reproducible --owner=0:0 --quiet) >"$work/initrd"
    # The agent would otherwise pad a copy for each boot: see qemu/src/machine/initrd.rs.
    truncate -s %4096 "$work/initrd"
}

make_disk() { # ROOT SIZE INODES
    # mke2fs copies the owners of the files. In a user namespace, the user's own files are root's.
    local as_root=()
    [ "$EUID" = 0 ] || as_root=(unshare --map-root-user)

    truncate -s "$2" "$work/disk.raw"
    # Initializes the whole file system now. Otherwise the guest's kernel would do so in the background, and write to
    # the disk layer of every fork.
    "${as_root[@]}" mke2fs -q -t ext4 -d "$1" -L forkypig -m 0 -N "$3" -J size=16 \
        -E root_owner=0:0,lazy_itable_init=0,lazy_journal_init=0 "$work/disk.raw"
    qemu-img convert -f raw -O qcow2 "$work/disk.raw" "$work/disk.qcow2"
}

# Unmounts everything in the work directory, then deletes the directory.
remove_work() {
    local mount
    awk -v work="$work/" 'index($2, work) == 1 { print $2 }' /proc/self/mounts | sort -r |
        while read -r mount; do umount -l "$mount" || true; done
    rm -rf --one-file-system "$work"
}
