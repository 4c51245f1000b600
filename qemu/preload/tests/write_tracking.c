/* Tests ../write_tracking.c: its userfaultfd tracks writes, or is closed if the kernel cannot do that. */
#include "check.h"

#include <linux/userfaultfd.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#define USER_MODE_ONLY 1
#define FEATURE_WP_ASYNC (1 << 15)
#define PAGEMAP_WRITE_PROTECTED (1ull << 57)

static int find_userfaultfd(void)
{
    for (int fd = 0; fd <= MAX_DESCRIPTOR; fd++) {
        char path[32], target[32] = {0};
        snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
        if (readlink(path, target, sizeof target - 1) > 0 && strcmp(target, "anon_inode:[userfaultfd]") == 0)
            return fd;
    }
    return -1;
}

static int kernel_can_track(void)
{
    struct uffdio_api api = {.api = UFFD_API};
    int uffd = syscall(SYS_userfaultfd, USER_MODE_ONLY);
    return uffd >= 0 && ioctl(uffd, UFFDIO_API, &api) == 0 && (api.features & FEATURE_WP_ASYNC);
}

static int was_written(char *page)
{
    uint64_t entry;
    int pagemap = open("/proc/self/pagemap", O_RDONLY);
    CHECK(pread(pagemap, &entry, sizeof entry, (uintptr_t)page / PAGE * sizeof entry) == sizeof entry);
    close(pagemap);
    return !(entry & PAGEMAP_WRITE_PROTECTED);
}

/* A userfaultfd belongs to the process that opened it, so this test does not fork. */
int main(void)
{
    alarm(TIMEOUT_SECONDS);
    int uffd = find_userfaultfd();
    if (!kernel_can_track()) {
        CHECK(uffd < 0);
        return 0;
    }
    CHECK(fcntl(uffd, F_GETFD) == FD_CLOEXEC);

    char (*pages)[PAGE] = mmap(NULL, 4 * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(pages != MAP_FAILED);
    pages[0][0] = pages[1][0] = 'a';
    struct uffdio_register registration = {.range = {(uintptr_t)pages, 4 * PAGE}, .mode = UFFDIO_REGISTER_MODE_WP};
    struct uffdio_writeprotect protection = {registration.range, UFFDIO_WRITEPROTECT_MODE_WP};
    CHECK(ioctl(uffd, UFFDIO_REGISTER, &registration) == 0 && ioctl(uffd, UFFDIO_WRITEPROTECT, &protection) == 0);

    /* Nobody handles faults, so these writes return only in the asynchronous mode. */
    pages[1][0] = pages[2][0] = 'b';
    CHECK(!was_written(pages[0]) && was_written(pages[1]) && was_written(pages[2]) && !was_written(pages[3]));
}
