/* Preloaded into QEMU: keeps disk files in the host's page cache.
 *
 * After a load, QEMU drops the cache of each file of the disk, in case another host has changed it (block/file-posix.c,
 * raw_co_invalidate_cache). No other host writes these files, and all VMs of an image share its cache.
 *
 * The option `drop-cache` has the same effect. But an older agent could not reopen block nodes that have it. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>

int posix_fadvise64(int fd, off64_t offset, off64_t length, int advice)
{
    if (advice == POSIX_FADV_DONTNEED)
        return 0;
    return syscall(SYS_fadvise64, fd, offset, length, advice) ? errno : 0;
}
