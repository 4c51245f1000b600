/* Preloaded into QEMU: opens a userfaultfd in asynchronous write-protect mode before QEMU's main function starts, and
 * leaves it open. The agent copies the descriptor with pidfd_getfd(2) when it needs it, and does everything else from
 * outside. So write tracking survives a restart of the agent.
 *
 * If the kernel does not support this mode (before Linux 6.7), no userfaultfd stays open. The agent detects this and
 * captures the VM without write tracking. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/userfaultfd.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"

/* The kernel headers of Debian 12 do not define these constants yet. */
#ifndef UFFD_FEATURE_WP_UNPOPULATED
#define UFFD_FEATURE_WP_UNPOPULATED (1 << 13)
#endif
#ifndef UFFD_FEATURE_WP_ASYNC
#define UFFD_FEATURE_WP_ASYNC (1 << 15)
#endif
#ifndef UFFD_USER_MODE_ONLY
#define UFFD_USER_MODE_ONLY 1
#endif

static int uffd = -1;

/* A userfaultfd belongs to the process that opened it, so each copy calls this again. */
__attribute__((constructor)) void open_tracking(void)
{
    uffd = syscall(SYS_userfaultfd, O_CLOEXEC | O_NONBLOCK | UFFD_USER_MODE_ONLY);
    if (uffd < 0)
        return;
    struct uffdio_api api = {.api = UFFD_API, .features = UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED};
    if (ioctl(uffd, UFFDIO_API, &api) < 0)
        close_tracking();
}

void close_tracking(void)
{
    if (uffd >= 0)
        close(uffd);
    uffd = -1;
}

int tracking_descriptor(void)
{
    return uffd;
}
