/* Preloaded into QEMU: corrects two cases in which QEMU and KVM lose the time of a guest that was loaded from a
 * stream. */
#define _GNU_SOURCE
#include <linux/kvm.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"

#define MSR_IA32_TSC 0x10
/* Several days of any processor. */
#define FAR_AHEAD (1ull << 50)

/* The guest's kvmclock in nanoseconds, from its load until it first runs. Otherwise 0. */
static _Atomic uint64_t held_clock;
static atomic_flag has_loaded_tsc = ATOMIC_FLAG_INIT;

/* QEMU gives a loaded kvmclock to KVM only when the guest runs. If it saves the guest before that, it replaces the
 * loaded value by KVM's, which is the age of the process (hw/i386/kvm/clock.c, kvmclock_pre_save). */
void freeze_clock(uint64_t nanoseconds)
{
    held_clock = nanoseconds;
}

/* KVM ignores a new value of the time stamp counter within a second of the running one, and takes it for an attempt to
 * synchronize processors (arch/x86/kvm/x86.c, kvm_synchronize_tsc). A distant value first makes the loaded one count.
 * The other processors must then be synchronized with the first, so this acts only once. A reset writes 0 or 1. */
static void prepare_tsc(int vcpu, const struct kvm_msrs *msrs)
{
    for (uint32_t i = 0; i < msrs->nmsrs; i++) {
        struct kvm_msr_entry entry = msrs->entries[i];
        if (entry.index != MSR_IA32_TSC || entry.data <= 1 || atomic_flag_test_and_set(&has_loaded_tsc))
            continue;

        entry.data += FAR_AHEAD;
        struct { uint32_t count, padding; struct kvm_msr_entry entry; } distant = {.count = 1, .entry = entry};
        syscall(SYS_ioctl, vcpu, KVM_SET_MSRS, &distant);
    }
}

int ioctl(int fd, unsigned long request, ...)
{
    va_list arguments;
    va_start(arguments, request);
    void *argument = va_arg(arguments, void *);
    va_end(arguments);

    /* QEMU passes some requests as negative numbers. The kernel reads only 32 bits. */
    uint32_t number = request;
    if (number == KVM_SET_MSRS)
        prepare_tsc(fd, argument);
    if (number == KVM_RUN)
        prepare_first_run(fd);

    int result = syscall(SYS_ioctl, fd, request, argument);

    if (result == 0 && number == KVM_GET_CLOCK && held_clock)
        ((struct kvm_clock_data *)argument)->clock = held_clock;
    if (result == 0 && number == KVM_SET_CLOCK) {
        held_clock = 0;
        note_guest_runs();
    }
    return result;
}
