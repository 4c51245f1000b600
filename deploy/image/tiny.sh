# The tiny image: only busybox, fpguest and fptest. The initrd and the disk contain the same programs.
# Sourced by build-image.sh.
# shellcheck shell=bash disable=SC2034,SC2154

# Parts of the kernel for which this image has no tools: tracing, type information for BPF, and statistics of the
# allocator. Without them the guest uses 10 MiB less and boots faster. CUBIC would load the type information; TCP uses Reno.
unused=tracer_init_tracefs,trace_eval_init,ftrace_check_for_weak_functions,init_blk_tracer,init_kprobe_trace
unused+=,init_uprobe_trace,init_dynamic_event,init_trace_printk_function_export,init_graph_tracefs,stack_trace_init
unused+=,btf_module_init,kfunc_init,bpf_prog_test_run_init,bpf_tcp_ca_kfunc_init,bpf_rstat_kfunc_init
unused+=,bpf_key_sig_kfuncs_init,cubictcp_register,slab_sysfs_init
cmdline_more=" initcall_blacklist=$unused"
# Reduces the kernel's periodic work, which wakes idle guests. The kernel then no longer reports a processor that hangs.
cmdline_more+=" nowatchdog tsc=nowatchdog sysctl.vm.compaction_proactiveness=0 sysctl.vm.stat_interval=60"

# Modules for the programs of container images: firewalls, virtual networks, and file systems. Names and folders.
container_modules="net/netfilter net/ipv4/netfilter net/ipv6/netfilter net/bridge
binfmt_misc dummy fuse inet_diag ipvlan loop macvlan overlay squashfs tcp_diag tun udp_diag unix_diag veth vxlan wireguard"

check_host() {
    command -v depmod >/dev/null || die "depmod is missing; deploy/deps.sh installs it"
    [ "$EUID" = 0 ] || unshare --map-root-user true || die "without user namespaces, only root can build the image: use sudo"
}

# Writes an archive with these modules and all that they need. It has no folders, since /lib is a link in many images.
pack_modules() {
    local version from to one
    version=$(basename "$work"/kernel/lib/modules/*)
    from=$work/kernel/lib/modules/$version to=$work/modules/lib/modules/$version
    mkdir -p "$to"
    depmod -b "$work/kernel" "$version"
    for one in $container_modules; do
        if [[ $one == */* ]]; then find "$from/kernel/$one" -name '*.ko' -printf '%f\n'; else echo "$one.ko"; fi
    done | sed 's/\.ko$//' | xargs modprobe -C /dev/null -d "$work/kernel" -S "$version" --quiet --all --show-depends |
        awk -v from="$from/" '$1 == "insmod" { print substr($2, length(from) + 1) }' | sort -u |
        tar -c -C "$from" -T - | tar -x -C "$to"
    cp "$from"/modules.{builtin,builtin.modinfo,order} "$to/"
    depmod -b "$work/modules" "$version"
    (cd "$work/modules" && find lib -type f | LC_ALL=C sort |
        tar -c --zstd --owner=0 --group=0 --mode=644 --mtime=@0 -f "$work/modules.tar.zst" -T -)
}

build_image() {
    local root=$work/root
    make_busybox_tree "$root" "$disk_modules"
    mkdir -p "$root"/{root,var/lib,var/log}
    install -m 755 "$fpguest" "${fpguest%/*}/fptest" "$root/bin/"
    ln -sf /bin/fpguest "$root/sbin/init"
    pack_sources initrd | tar -x -C "$root"
    pack_sources tiny | tar -x -C "$root"
    layer_module_files | xargs -r cp -t "$root/etc/container"
    add_agents_files "$root"
    # shellcheck disable=SC2086 # one word per line
    printf '%s\n' $modules >"$root/etc/modules"
    make_initrd "$root"
    rm "$root/init"
    # For volumes. Container images have it on their disks, too: in the initrd, it would take memory in every guest.
    module_file fuse | xargs -r -I{} objcopy --strip-debug {} "$root/etc/container/fuse.ko"
    make_disk "$root" 1G 16384
    pack_modules
}
