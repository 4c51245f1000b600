/* Preloaded into QEMU: lets a copy of the process have all of its threads, although fork(2) copies only one.
 *
 * Each other thread is parked in a signal handler. The kernel has then saved its registers on its stack, which the copy
 * inherits. There, a new thread gets that stack and the same thread-local storage, and returns from the signal.
 *
 * A thread is parked only where it was waiting in a system call. Elsewhere it may hold a lock that records its thread id,
 * or the allocator's lock, or be halfway through a request to a descriptor that the copy replaces. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>

#include "library.h"
#include "request.h"

/* QEMU has up to 64 workers for its disks, and a handful of other threads. */
#define MAX_THREADS 128
/* QEMU's threads block all signals, but glibc keeps this one (SIGCANCEL) out of every mask. QEMU cancels no threads. */
#define PARK_SIGNAL 32
#define SA_RESTORER 0x04000000
/* The guest is paused meanwhile, so a thread that stays busy for 20 ms only costs the snapshot its fork server. */
#define MAX_ATTEMPTS 200
static const struct timespec ATTEMPT_INTERVAL = {.tv_nsec = 100000};

struct thread {
    /* NULL in an unused slot. */
    void *(*run)(void *);
    void *argument;
    pthread_t self;
    /* 0 until the thread runs. */
    _Atomic pid_t tid;
    /* The saved registers, while the thread is parked. */
    ucontext_t *_Atomic context;
};

/* Held while threads are parked, so that none is created. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct thread threads[MAX_THREADS];
static int are_noted, has_overflowed;
/* Odd while threads are to park. */
static atomic_int turn;
static atomic_int arrivals;

/* Leaves errno alone, because a copy never runs the rest of the signal handler, which could restore it. */
static void futex(atomic_int *word, int operation, int value, const struct timespec *timeout)
{
    register const struct timespec *fourth __asm__("r10") = timeout;
    long call = SYS_futex;
    __asm__ volatile("syscall" : "+a"(call) : "D"(word), "S"(operation), "d"(value), "r"(fourth) : "rcx", "r11", "memory");
}

/* True if the signal has interrupted a wait. The handler has no SA_RESTART, so the call has just failed with EINTR. */
static int was_waiting(const ucontext_t *context)
{
    const greg_t *registers = context->uc_mcontext.gregs;
    const unsigned char *next = (const unsigned char *)registers[REG_RIP];
    return registers[REG_RAX] == -EINTR && next[-2] == 0x0f && next[-1] == 0x05;
}

static void park(int signal, siginfo_t *about, void *context)
{
    (void)signal, (void)about;
    int seen = turn;
    if (seen % 2 == 0 || !was_waiting(context))
        return;

    for (struct thread *thread = threads; thread < threads + MAX_THREADS; thread++) {
        if (thread->tid != gettid())
            continue;
        thread->context = context;
        arrivals++;
        futex(&arrivals, FUTEX_WAKE_PRIVATE, 1, NULL);
        while (turn == seen)
            futex(&turn, FUTEX_WAIT_PRIVATE, seen, NULL);
        thread->context = NULL;
        return;
    }
}

__attribute__((naked)) static void return_from_signal(void)
{
    __asm__("mov $15, %eax; syscall");
}

static void *run_noted(void *slot)
{
    struct thread *thread = slot;
    thread->self = pthread_self();
    thread->tid = gettid();
    return thread->run(thread->argument);
}

int note_threads(void)
{
    are_noted = 1;
    threads[0] = (struct thread){.run = run_noted, .self = pthread_self(), .tid = gettid()};

    /* glibc's sigaction(2) refuses this signal. */
    struct { void *handler; unsigned long flags; void *restorer; uint64_t mask; } action = {
        park, SA_SIGINFO | SA_RESTORER, return_from_signal, ~(1ul << (SIGSYS - 1))};
    return !syscall(SYS_rt_sigaction, PARK_SIGNAL, &action, NULL, sizeof action.mask);
}

/* Sends a signal, and frees the slot of a thread that has ended. A thread cannot do that itself: it still takes locks
 * after its function has returned. Returns whether the slot is in use. */
static int signal_thread(struct thread *thread, int signal)
{
    if (thread->tid && tgkill(getpid(), thread->tid, signal) && errno == ESRCH)
        *thread = (struct thread){0};
    return thread->run != NULL;
}

int pthread_create(pthread_t *created, const pthread_attr_t *attributes, void *(*run)(void *), void *argument)
{
    /* A zygote skips the thread that a constructor of QEMU starts. Copies would lack it anyway, and inherit its locks. */
    if (getenv(VARIABLE))
        return 0;
    typeof(pthread_create) *real = dlsym(RTLD_NEXT, "pthread_create");
    if (!are_noted)
        return real(created, attributes, run, argument);

    pthread_mutex_lock(&lock);
    struct thread *slot = NULL;
    for (int i = MAX_THREADS; i-- > 0;)
        if (!signal_thread(&threads[i], 0))
            slot = &threads[i];

    int error;
    if (slot) {
        *slot = (struct thread){.run = run, .argument = argument};
        error = real(created, attributes, run_noted, slot);
        if (error)
            slot->run = NULL;
    } else {
        has_overflowed = 1;
        error = real(created, attributes, run, argument);
    }
    pthread_mutex_unlock(&lock);
    return error;
}

static int is_other(const struct thread *thread)
{
    return thread->run && thread->tid != gettid();
}

void release_threads(void)
{
    turn++;
    futex(&turn, FUTEX_WAKE_PRIVATE, INT_MAX, NULL);
    pthread_mutex_unlock(&lock);
}

int park_threads(void)
{
    pthread_mutex_lock(&lock);
    /* A thread that has not left the handler since the last time would pass for parked. */
    for (struct thread *thread = threads; thread < threads + MAX_THREADS; thread++)
        while (thread->context)
            nanosleep(&ATTEMPT_INTERVAL, NULL);
    turn++;

    for (int attempt = 0; attempt < MAX_ATTEMPTS && !has_overflowed; attempt++) {
        int seen = arrivals, busy = 0;
        for (struct thread *thread = threads; thread < threads + MAX_THREADS; thread++)
            busy += is_other(thread) && !thread->context && signal_thread(thread, PARK_SIGNAL);
        if (!busy)
            return 1;
        futex(&arrivals, FUTEX_WAIT_PRIVATE, seen, &ATTEMPT_INTERVAL);
    }
    release_threads();
    return 0;
}

void adopt_own_thread(void)
{
    pid_t *own = cached_tid(pthread_self());
    for (struct thread *thread = threads; thread < threads + MAX_THREADS; thread++)
        if (thread->tid == *own)
            thread->tid = gettid();
    *own = gettid();
}

/* Starts a thread whose first act is rt_sigreturn(2), which takes the registers from its stack. Returns its id, or a
 * negative error number. */
static long start_in_context(const struct thread *thread)
{
    pid_t *tid = cached_tid(thread->self);
    register int *cleared __asm__("r10") = join_word(thread->self);
    register pthread_t storage __asm__("r8") = thread->self;
    long result = SYS_clone;
    __asm__ volatile("syscall; test %%eax, %%eax; jnz 1f; mov $15, %%eax; syscall; 1:"
                     : "+a"(result)
                     : "D"(THREAD_FLAGS), "S"(thread->context), "d"(tid), "r"(cleared), "r"(storage)
                     : "rcx", "r11", "memory");
    return result;
}

int restart_threads(void)
{
    for (struct thread *thread = threads; thread < threads + MAX_THREADS; thread++) {
        if (!thread->context)
            continue;
        long tid = start_in_context(thread);
        if (tid < 0)
            return -tid;
        thread->tid = tid;
        thread->context = NULL;
    }
    release_threads();
    return 0;
}
