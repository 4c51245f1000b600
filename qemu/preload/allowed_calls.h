/* The system calls that a QEMU process may make. Included by system_calls.c, which defines the macros.
 *
 * The first rule that matches decides. A call that matches none fails with ENOSYS, and is logged. */

/* Newer than the headers of Debian 12. */
#ifndef KVM_SET_USER_MEMORY_REGION2
#define KVM_SET_USER_MEMORY_REGION2 _IOW(KVMIO, 0x49, char[160])
#endif
#ifndef KVM_PRE_FAULT_MEMORY
#define KVM_PRE_FAULT_MEMORY _IOWR(KVMIO, 0xd5, char[64])
#endif
#ifndef UFFD_USER_MODE_ONLY
#define UFFD_USER_MODE_ONLY 1
#endif
#ifndef MADV_GUARD_INSTALL
#define MADV_GUARD_INSTALL 102
#endif

#define HARMLESS_OPEN_FLAGS (O_ACCMODE | O_CLOEXEC | O_DIRECTORY | O_NOCTTY | O_NOFOLLOW | O_NONBLOCK)

static const struct rule RULES[] = {
    /* A running guest. These come first, because the kernel compares the rules one by one. */
    ALLOW_IF(ioctl, 1, KVM_RUN, KVM_IRQ_LINE, KVM_IRQ_LINE_STATUS, KVM_SIGNAL_MSI),
    /* No futexes with priority inheritance, and no requeueing. */
    RULE(ALLOWED, futex, 1, FUTEX_CMD_MASK, FUTEX_WAIT, FUTEX_WAKE, FUTEX_WAIT_BITSET, FUTEX_WAKE_BITSET),

    /* Setting up a machine under KVM. */
    ALLOW_IF(ioctl, 1, KVM_CHECK_EXTENSION, KVM_CREATE_IRQCHIP, KVM_CREATE_PIT2, KVM_CREATE_VCPU, KVM_CREATE_VM,
             KVM_ENABLE_CAP, KVM_GET_API_VERSION, KVM_GET_DEVICE_ATTR, KVM_GET_DIRTY_LOG, KVM_CLEAR_DIRTY_LOG,
             KVM_GET_MSR_FEATURE_INDEX_LIST, KVM_GET_MSR_INDEX_LIST, KVM_GET_STATS_FD, KVM_GET_SUPPORTED_CPUID,
             KVM_GET_SUPPORTED_HV_CPUID, KVM_GET_VCPU_MMAP_SIZE, KVM_HAS_DEVICE_ATTR, KVM_IOEVENTFD, KVM_IRQFD,
             KVM_PRE_FAULT_MEMORY, KVM_REGISTER_COALESCED_MMIO, KVM_REINJECT_CONTROL, KVM_SET_CPUID2, KVM_SET_GSI_ROUTING,
             KVM_SET_IDENTITY_MAP_ADDR, KVM_SET_SIGNAL_MASK, KVM_SET_TSS_ADDR, KVM_SET_USER_MEMORY_REGION,
             KVM_SET_USER_MEMORY_REGION2, KVM_SET_VAPIC_ADDR, KVM_TPR_ACCESS_REPORTING, KVM_UNREGISTER_COALESCED_MMIO,
             KVM_X86_GET_MCE_CAP_SUPPORTED, KVM_X86_SET_MSR_FILTER, KVM_X86_SETUP_MCE),
    /* Saving and loading its state, and its rare events. */
    ALLOW_IF(ioctl, 1, KVM_GET_CLOCK, KVM_SET_CLOCK, KVM_GET_DEBUGREGS, KVM_SET_DEBUGREGS, KVM_GET_IRQCHIP,
             KVM_SET_IRQCHIP, KVM_GET_LAPIC, KVM_SET_LAPIC, KVM_GET_MP_STATE, KVM_SET_MP_STATE, KVM_GET_MSRS,
             KVM_SET_MSRS, KVM_GET_NESTED_STATE, KVM_SET_NESTED_STATE, KVM_GET_ONE_REG, KVM_SET_ONE_REG, KVM_GET_PIT2,
             KVM_SET_PIT2, KVM_GET_REGS, KVM_SET_REGS, KVM_GET_SREGS, KVM_SET_SREGS, KVM_GET_SREGS2, KVM_SET_SREGS2,
             KVM_GET_TSC_KHZ, KVM_SET_TSC_KHZ, KVM_GET_VCPU_EVENTS, KVM_SET_VCPU_EVENTS, KVM_GET_XCRS, KVM_SET_XCRS,
             KVM_GET_XSAVE, KVM_GET_XSAVE2, KVM_SET_XSAVE, KVM_INTERRUPT, KVM_KVMCLOCK_CTRL, KVM_NMI, KVM_SMI),
    ALLOW_IF(arch_prctl, 0, ARCH_GET_XCOMP_SUPP, ARCH_GET_XCOMP_GUEST_PERM, ARCH_REQ_XCOMP_GUEST_PERM),
    /* PCI devices. Only a VM that has one gets a descriptor of VFIO. */
    ALLOW_IF(ioctl, 1, VFIO_CHECK_EXTENSION, VFIO_DEVICE_FEATURE, VFIO_DEVICE_GET_INFO, VFIO_DEVICE_GET_IRQ_INFO,
             VFIO_DEVICE_GET_PCI_HOT_RESET_INFO, VFIO_DEVICE_GET_REGION_INFO, VFIO_DEVICE_IOEVENTFD,
             VFIO_DEVICE_PCI_HOT_RESET, VFIO_DEVICE_RESET, VFIO_DEVICE_SET_IRQS, VFIO_GET_API_VERSION,
             VFIO_GROUP_GET_DEVICE_FD, VFIO_GROUP_GET_STATUS, VFIO_GROUP_SET_CONTAINER, VFIO_GROUP_UNSET_CONTAINER,
             VFIO_IOMMU_GET_INFO, VFIO_IOMMU_MAP_DMA, VFIO_IOMMU_UNMAP_DMA, VFIO_SET_IOMMU, KVM_CREATE_DEVICE,
             KVM_SET_DEVICE_ATTR),

    /* Open files. */
    ALLOW(read), ALLOW(readv), ALLOW(pread64), ALLOW(preadv), ALLOW(write), ALLOW(writev), ALLOW(pwrite64),
    ALLOW(pwritev), ALLOW(pwritev2), ALLOW(lseek), ALLOW(fstat), ALLOW(fstatfs), ALLOW(fdatasync), ALLOW(ftruncate),
    ALLOW(dup), ALLOW(dup3), ALLOW(close),
    ALLOW_IF(fcntl, 1, F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_SETFD, F_GETFL, F_SETFL),
    /* FALLOC_FL_KEEP_SIZE alone would take space beyond the limit for the file's size. */
    ALLOW_IF(fallocate, 1, 0, FALLOC_FL_ZERO_RANGE, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE),
    /* A lock on an image would keep other VMs from opening it. QEMU asks once, and then works without locks. */
    RULE(DECLINED, fcntl, 1, ~0u, F_OFD_GETLK),
    RULE(DECLINED, ioctl, 1, ~0u, TCGETS),

    /* The root folder, which has the firmware. */
    RULE(ALLOWED, openat, 2, ~HARMLESS_OPEN_FLAGS, 0),
    ALLOW(access), ALLOW(newfstatat), ALLOW(statx), ALLOW(readlink), ALLOW(getcwd),

    /* The sockets that the agent has created, and events. */
    ALLOW(listen), ALLOW(accept4), ALLOW(recvfrom), ALLOW(recvmsg), ALLOW(sendto), ALLOW(sendmsg), ALLOW(shutdown),
    ALLOW(getsockname), ALLOW(getpeername),
    ALLOW_IF(getsockopt, 2, SO_TYPE, SO_ERROR, SO_ACCEPTCONN, SO_SNDBUF),
    RULE(DECLINED, setsockopt, 1, ~0u, IPPROTO_TCP),
    ALLOW(poll), ALLOW(ppoll), ALLOW(epoll_create1), ALLOW(epoll_ctl), ALLOW(epoll_wait), ALLOW(eventfd2),
    ALLOW(signalfd4),
    /* No filter sees the requests in a ring. QEMU then uses ppoll(2). */
    DECLINE(io_uring_setup),

    /* Memory. */
    ALLOW(brk), ALLOW(mmap), ALLOW(mprotect), ALLOW(mremap), ALLOW(munmap),
    /* The picture of a display. Like a shared mapping, it is in no file system and ends with the process. */
    ALLOW_IF(memfd_create, 1, MFD_CLOEXEC),
    /* QEMU asks which other kinds of memory it could offer. */
    DECLINE(memfd_create),
    ALLOW_IF(madvise, 2, MADV_DONTDUMP, MADV_DONTFORK, MADV_DONTNEED, MADV_GUARD_INSTALL, MADV_HUGEPAGE,
             MADV_NOHUGEPAGE, MADV_MERGEABLE, MADV_UNMERGEABLE, MADV_POPULATE_READ, MADV_POPULATE_WRITE, MADV_REMOVE),

    /* Threads. A filter cannot read the flags of clone3(2), and glibc then uses clone(2). */
    ALLOW_IF(clone, 0, THREAD_FLAGS),
    DECLINE(clone3),
    ALLOW(rseq), ALLOW(set_robust_list), ALLOW(membarrier), ALLOW(sched_yield), ALLOW(exit), ALLOW(exit_group),
    ALLOW_IF(prctl, 0, PR_GET_NAME, PR_SET_NAME, PR_SET_THP_DISABLE, PR_SET_TIMERSLACK, PR_MCE_KILL),
    /* QEMU asks whether it could offer `-sandbox`. */
    DECLINE(seccomp),

    /* Signals, only among its own threads. */
    ALLOW_IF(tgkill, 0, OWN_PROCESS),
    ALLOW(rt_sigaction), ALLOW(rt_sigpending), ALLOW(rt_sigprocmask), ALLOW(rt_sigreturn), ALLOW(rt_sigtimedwait),
    ALLOW(sigaltstack), ALLOW(restart_syscall),

    /* Time, random numbers, and facts about itself. */
    ALLOW(clock_gettime), ALLOW(clock_nanosleep), ALLOW(gettimeofday), ALLOW(getrandom), ALLOW(getpid), ALLOW(gettid),
    ALLOW(getppid), ALLOW(getuid), ALLOW(geteuid), ALLOW(getgid), ALLOW(getegid), ALLOW(getrusage), ALLOW(sysinfo),
    ALLOW(uname),
    ALLOW_IF(sched_getaffinity, 0, 0),
    RULE(REFUSED, prlimit64, 1, ~0u, RLIMIT_FSIZE),
    ALLOW_IF(prlimit64, 0, 0),
};

/* These come first in an emulated process that can be copied (fork_server.c). Copies inherit the filter. */
static const struct rule COPY_RULES[] = {
    ALLOW_IF(clone, 0, CLONE_PARENT), ALLOW(setsid), ALLOW_IF(prctl, 0, PR_SET_MM),
    /* A filter cannot name the ids of later copies. The kernel confines signals to their common user. */
    ALLOW(tgkill),
    ALLOW_IF(userfaultfd, 0, O_CLOEXEC | O_NONBLOCK | UFFD_USER_MODE_ONLY), ALLOW_IF(ioctl, 1, UFFDIO_API),
    /* Copies share their epoll instances, so these must stay empty. QEMU then uses ppoll(2). */
    DECLINE(epoll_ctl),
};
static const struct rule HAND_OVER_RULE = ALLOW_IF(prctl, 0, PR_SET_DUMPABLE);
