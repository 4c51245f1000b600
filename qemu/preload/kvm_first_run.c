/* Preloaded into QEMU: keeps a signal from failing a guest's first run under KVM.
 *
 * At the first KVM_RUN of a machine, Linux creates a thread for it. That fails if the caller has a pending signal, and QEMU
 * sends one to a virtual processor whenever it wants something of it. Kernels without commit 916b7f4 (Linux 6.14) then answer
 * this and every later KVM_RUN with ENOMEM, so repeating the call does not help. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/kvm.h>
#include <signal.h>
#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"

static atomic_bool has_run;

/* Makes an empty run with all signals blocked. Any processor may be the first, so each does that until one has finished. */
void prepare_first_run(int vcpu)
{
    if (has_run)
        return;
    struct kvm_run *run = mmap(NULL, sizeof *run, PROT_READ | PROT_WRITE, MAP_SHARED, vcpu, 0);
    if (run == MAP_FAILED)
        return;

    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);

    /* QEMU sets this field only in this thread, and in its signal handler. */
    uint8_t must_exit = run->immediate_exit;
    run->immediate_exit = 1;
    if (syscall(SYS_ioctl, vcpu, KVM_RUN, 0) < 0 && errno == EINTR)
        has_run = 1;
    run->immediate_exit = must_exit;

    pthread_sigmask(SIG_SETMASK, &before, NULL);
    munmap(run, sizeof *run);
}
