/* Preloaded into QEMU: makes room for the files of a snapshot's memory while the process still has one thread.
 *
 * The kernel's table begins with 64 descriptors. To enlarge the table of a process with threads, it waits for an RCU
 * grace period, which takes 10 to 20 ms. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <unistd.h>

#include "library.h"
#include "memory_protocol.h"

/* A new process gets a small table again, so each copy of a zygote calls this, too. */
__attribute__((constructor)) void enlarge_descriptor_table(void)
{
    int high = fcntl(STDERR_FILENO, F_DUPFD, 2 * MAX_FILES);
    if (high >= 0)
        close(high);
}
