# The tiny image: only busybox and fpguest. The initrd and the disk contain the same programs.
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

check_host() { :; }

build_image() {
    local root=$work/root
    make_busybox_tree "$root" "$disk_modules"
    mkdir -p "$root"/{root,var/lib,var/log}
    cp "$fpguest" "$root/bin/fpguest"
    ln -sf /bin/fpguest "$root/sbin/init"
    cp -a "$sources/initrd/." "$sources/tiny/." "$root/"
    layer_module_files | xargs -r cp -t "$root/etc/container"
    add_agents_files "$root"
    # shellcheck disable=SC2086 # one word per line
    printf '%s\n' $modules >"$root/etc/modules"
    make_initrd "$root"
    rm "$root/init"
    make_disk "$root" 1G 16384
}
