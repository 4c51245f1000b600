/* Preloaded into QEMU: lets a guest continue only after the bytes that wait for its agent have reached it.
 *
 * These bytes may be a fork's seed, and until it has that, a guest draws the same random numbers as its siblings. QEMU does
 * not read the port of a paused guest (hw/char/virtio-console.c, virtconsole_enable_backend). `cont` adds the port to the
 * main loop and wakes the processors, and on a busy host they run for milliseconds before that loop does.
 *
 * So from the moment that the port is added, a thread that wakes up goes back to sleep until the main loop has nothing to do.
 * A processor sleeps on a condition variable, and so gives up QEMU's big lock meanwhile. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <string.h>
#include <time.h>

/* The main loop's source for the chardev `port`. */
#define PORT_SOURCE "chardev-iowatch-port"
/* A main loop that is never idle has long read the port after this many turns. */
#define MAX_TURNS 64
#define NAP_NANOSECONDS 20000
/* Only a main thread that waits for the sleeper in some other way needs this limit. */
#define MAX_NAPS 10000

static _Thread_local bool is_main_thread __attribute__((tls_model("initial-exec")));
/* The turns of the main loop for which threads are still held. */
static atomic_int turns_left;
static atomic_bool has_main_loop, is_idle, main_waits_for_thread;

static int (*next_ppoll)(struct pollfd *, nfds_t, const struct timespec *, const sigset_t *);
static int (*next_wait)(pthread_cond_t *, pthread_mutex_t *);
static void (*next_set_name)(void *, const char *);

/* The constructors of other libraries may call these functions before ours has run. */
static void find_functions(void)
{
    next_ppoll = dlsym(RTLD_NEXT, "ppoll");
    next_set_name = dlsym(RTLD_NEXT, "g_source_set_name");
    next_wait = dlvsym(RTLD_NEXT, "pthread_cond_wait", "GLIBC_2.3.2");
}

__attribute__((constructor)) static void note_main_thread(void)
{
    is_main_thread = true;
    find_functions();
}

void g_source_set_name(void *source, const char *name)
{
    if (has_main_loop && name && strcmp(name, PORT_SOURCE) == 0)
        turns_left = MAX_TURNS;
    if (!next_set_name)
        find_functions();
    next_set_name(source, name);
}

int ppoll(struct pollfd *files, nfds_t count, const struct timespec *timeout, const sigset_t *signals)
{
    static const struct timespec AT_ONCE;

    if (!next_ppoll)
        find_functions();
    if (is_main_thread)
        has_main_loop = true;
    if (!is_main_thread || turns_left <= 0)
        return next_ppoll(files, count, timeout, signals);

    turns_left--;
    int ready = next_ppoll(files, count, &AT_ONCE, signals);
    if (ready != 0 || (timeout && timeout->tv_sec == 0 && timeout->tv_nsec == 0))
        return ready;

    /* A poll inside of `cont` keeps the big lock, so no processor sees this. */
    is_idle = true;
    ready = next_ppoll(files, count, timeout, signals);
    is_idle = false;
    return ready;
}

static void nap(pthread_cond_t *condition, pthread_mutex_t *lock)
{
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    end.tv_nsec += NAP_NANOSECONDS;
    end.tv_sec += end.tv_nsec / 1000000000;
    end.tv_nsec %= 1000000000;
    pthread_cond_clockwait(condition, lock, CLOCK_MONOTONIC, &end);
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *lock)
{
    if (!next_wait)
        find_functions();
    if (is_main_thread) {
        main_waits_for_thread = true;
        int result = next_wait(condition, lock);
        main_waits_for_thread = false;
        return result;
    }

    int result = next_wait(condition, lock);
    for (int naps = 0; turns_left > 0 && !main_waits_for_thread; naps++) {
        if (is_idle || naps == MAX_NAPS)
            turns_left = 0;
        else
            nap(condition, lock);
    }
    return result;
}
