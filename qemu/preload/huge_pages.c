/* Preloaded into QEMU: lets a guest that was loaded from a stream have huge pages, once it works.
 *
 * Its process starts without them. Otherwise each scattered page of the stream, and each page that an idle guest
 * touches, would take 2 MiB. But under KVM, a guest without them leaves for the host at every 4 KiB of new memory. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <time.h>

#include "library.h"
#include "memory_protocol.h"

/* Linux 6.18. Keeps QEMU's own heap in small pages on a host that gives huge ones to all memory. */
#ifndef PR_THP_DISABLE_EXCEPT_ADVISED
#define PR_THP_DISABLE_EXCEPT_ADVISED 2
#endif

/* A guest works when it has caused this many page faults: 16 MiB of new memory. A few half-used huge pages add little
 * to that. */
#define WORKING_FAULTS 4096
/* In processor time, so that an idle guest is hardly ever checked. */
static const struct timespec CHECK_INTERVAL = {.tv_nsec = 5000000};

static long faults_at_start;

static long count_faults(void)
{
    struct rusage usage = {0};
    getrusage(RUSAGE_SELF, &usage);
    return usage.ru_minflt + usage.ru_majflt;
}

static void *allow_when_working(void *unused)
{
    while (count_faults() - faults_at_start < WORKING_FAULTS) {
        int error = clock_nanosleep(CLOCK_PROCESS_CPUTIME_ID, 0, &CHECK_INTERVAL, NULL);
        if (error && error != EINTR)
            break;
    }

    if (prctl(PR_SET_THP_DISABLE, 1, PR_THP_DISABLE_EXCEPT_ADVISED, 0, 0) && prctl(PR_SET_THP_DISABLE, 0, 0, 0, 0))
        fprintf(stderr, "the guest gets no huge pages: %s\n", strerror(errno));
    return unused;
}

void note_guest_runs(void)
{
    static int has_run;
    if (has_run || !getenv(LATE_HUGE_PAGES_VARIABLE))
        return;

    has_run = 1;
    faults_at_start = count_faults();
    int error = start_thread(allow_when_working);
    if (error)
        fprintf(stderr, "the guest gets no huge pages: %s\n", strerror(error));
}
