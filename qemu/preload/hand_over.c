/* Preloaded into QEMU: offers descriptors to an agent that cannot take them by itself, because it lacks CAP_SYS_PTRACE.
 * src/process_memory.rs is the agent's side. They give the process nothing new: it can read its own memory anyway. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/capability.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "memory_protocol.h"

static int own_memory = -1, own_pagemap = -1, hands_over;

static int open_files(void)
{
    hands_over = 1;
    own_memory = open("/proc/self/mem", O_RDONLY | O_CLOEXEC);
    own_pagemap = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
    return own_memory >= 0 && own_pagemap >= 0;
}

int open_own_memory(void)
{
    /* A pagemap that was opened with CAP_SYS_ADMIN would show physical addresses, which help with Rowhammer. */
    struct __user_cap_header_struct version = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct held[2] = {0};
    if (syscall(SYS_capget, &version, held))
        return 0;
    struct __user_cap_data_struct reduced[2] = {held[0], held[1]};
    reduced[CAP_TO_INDEX(CAP_SYS_ADMIN)].effective &= ~CAP_TO_MASK(CAP_SYS_ADMIN);
    if (syscall(SYS_capset, &version, reduced))
        return 0;

    return open_files() && !syscall(SYS_capset, &version, held);
}

void close_own_memory(void)
{
    if (hands_over) {
        close(own_memory);
        close(own_pagemap);
    }
    own_memory = own_pagemap = -1;
}

int reopen_own_memory(void)
{
    /* The files of a process that must not dump core belong to root. */
    return !hands_over || (!prctl(PR_SET_DUMPABLE, 1, 0, 0, 0) && open_files() && !prctl(PR_SET_DUMPABLE, 0, 0, 0, 0));
}

int offered_descriptor(uint32_t name)
{
    if (own_memory < 0)
        return -1;

    switch (name) {
    case OWN_MEMORY:
        return own_memory;
    case OWN_PAGEMAP:
        return own_pagemap;
    case OWN_USERFAULTFD:
        return tracking_descriptor();
    default:
        return fcntl(name, F_GETFD) < 0 ? -1 : (int)name;
    }
}
