/* Preloaded into QEMU: keeps a copy of the process from sharing anything writable with the original.
 *
 * A fork server finds out what each descriptor is, and replaces all but the read-only ones by a placeholder. Each copy
 * then puts an object of its own behind each number, so QEMU's tables stay valid. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#include "library.h"

/* Numbers are given out from the lowest on, so a process that uses none of the upper half has none beyond it. */
#define MAX_NUMBER 1024

enum kind {
    /* Closed, for reading only, or an epoll instance, which the filter keeps empty. */
    UNCHANGED,
    /* Comes with the request, as for a new process: the log and the listening sockets. */
    INHERITED,
    EVENT,
    SIGNALS,
    /* Ends in the copy, unless `take_connections` continues it. */
    CONNECTION,
    /* A writable file. The copy gets an empty one, until the agent has given QEMU its own overlay. */
    SCRATCH,
    UNKNOWN,
};

static struct { enum kind kind; int flags, listener, held; } descriptors[MAX_NUMBER];
static int signal_descriptor = -1, has_shared_mapping;
static sigset_t signals;

/* Notes the mask, which cannot be read from the descriptor. */
int signalfd(int file, const sigset_t *mask, int flags)
{
    signals = *mask;
    return signal_descriptor = syscall(SYS_signalfd4, file, mask, _NSIG / 8, flags);
}

/* QEMU keeps a screen's picture in a new memfd, for displays that we do not use. Private memory serves as well. */
void *mmap64(void *address, size_t length, int protection, int flags, int file, off64_t offset)
{
    struct stat about;
    if (!is_copyable() || (flags & MAP_TYPE) == MAP_PRIVATE)
        return (void *)syscall(SYS_mmap, address, length, protection, flags, file, offset);

    /* A second view of the translated code. QEMU then does without it. */
    if (protection & PROT_EXEC) {
        errno = EPERM;
        return MAP_FAILED;
    }
    if (file >= 0 && !fstat(file, &about) && !about.st_nlink && !about.st_blocks)
        return (void *)syscall(SYS_mmap, address, length, protection, (flags & ~MAP_TYPE) | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    has_shared_mapping = 1;
    return (void *)syscall(SYS_mmap, address, length, protection, flags, file, offset);
}

/* Returns the listening socket that has accepted a connection, or 0. Both have the same name. */
static int listener_of(int connection, int last_inherited)
{
    struct sockaddr_un name = {0};
    if (getsockname(connection, (struct sockaddr *)&name, &(socklen_t){sizeof name}) || !name.sun_path[0])
        return 0;

    for (int listener = STDERR_FILENO + 1; listener <= last_inherited; listener++) {
        struct sockaddr_un other = {0};
        if (!getsockname(listener, (struct sockaddr *)&other, &(socklen_t){sizeof other}) && !memcmp(&name, &other, sizeof name))
            return listener;
    }
    return 0;
}

static enum kind kind_of(int number, int flags, int last_inherited)
{
    struct stat about;
    if (fstat(number, &about))
        return UNKNOWN;

    if (number == STDOUT_FILENO || number == STDERR_FILENO)
        return INHERITED;
    if (number > STDERR_FILENO && number <= last_inherited)
        return S_ISSOCK(about.st_mode) ? INHERITED : UNKNOWN;
    if (number == signal_descriptor)
        return SIGNALS;
    if (S_ISSOCK(about.st_mode))
        return CONNECTION;
    /* /dev/null and /dev/urandom. An emulated guest is lent no other device. */
    if (S_ISCHR(about.st_mode))
        return UNCHANGED;
    if (S_ISFIFO(about.st_mode))
        return UNKNOWN;

    /* Anonymous inodes have no type, or that of regular files. Only an eventfd lets one add 0 without being seekable. */
    if (S_ISREG(about.st_mode) && pread(number, NULL, 0, 0) == 0)
        return (flags & O_ACCMODE) == O_RDONLY ? UNCHANGED : SCRATCH;
    if ((flags & O_ACCMODE) == O_WRONLY)
        return SCRATCH;
    if (epoll_wait(number, &(struct epoll_event){0}, 1, 0) == 0)
        return UNCHANGED;
    return write(number, &(uint64_t){0}, sizeof(uint64_t)) == sizeof(uint64_t) ? EVENT : UNKNOWN;
}

int give_up_descriptors(int last_inherited, int kept)
{
    static struct pollfd all[MAX_NUMBER];
    for (int number = 0; number < MAX_NUMBER; number++)
        all[number] = (struct pollfd){.fd = number};
    if (poll(all, MAX_NUMBER, 0) < 0)
        return errno;

    memset(descriptors, 0, sizeof descriptors);
    for (int number = 0; number < MAX_NUMBER; number++) {
        if (all[number].revents & POLLNVAL)
            continue;
        int flags = fcntl(number, F_GETFL);
        enum kind kind = number < MAX_NUMBER / 2 ? kind_of(number, flags, last_inherited) : UNKNOWN;
        if (kind == UNKNOWN || has_shared_mapping)
            return EBADFD;
        descriptors[number].kind = kind;
        descriptors[number].flags = flags;
        descriptors[number].held = find_held(number);
        descriptors[number].listener = kind == CONNECTION ? listener_of(number, last_inherited) : 0;
    }

    /* The numbers stay taken, so that those of a request's descriptors differ from them. */
    int placeholder = eventfd(0, 0), error = placeholder < 0 ? errno : 0;
    for (int number = 0; number < MAX_NUMBER && !error; number++)
        if (descriptors[number].kind != UNCHANGED && number != kept && dup3(placeholder, number, 0) < 0)
            error = errno;
    close(placeholder);
    return error;
}

/* Puts `file` behind a number, and closes it. Returns an error number. */
static int replace(int number, int file)
{
    int flags = descriptors[number].flags & (O_NONBLOCK | O_APPEND);
    int error = file < 0 || fcntl(file, F_SETFL, flags) || dup3(file, number, 0) < 0 ? errno : 0;
    close(file);
    return error;
}

static int replace_by_scratch(int number)
{
    int error = replace(number, memfd_create("scratch", MFD_CLOEXEC));
    if (descriptors[number].held >= 0)
        renew_held(descriptors[number].held);
    return error;
}

int renew_descriptors(const int *inherited, int ended)
{
    int error = 0;
    for (int number = 0; number < MAX_NUMBER && !error; number++) {
        enum kind kind = descriptors[number].kind;
        if (kind == INHERITED)
            error = replace(number, dup(inherited[number == STDOUT_FILENO ? 0 : number - STDERR_FILENO]));
        else if (kind == EVENT)
            /* A spurious wake-up is harmless, and a lost one is not. */
            error = replace(number, eventfd(1, 0));
        else if (kind == SIGNALS)
            error = replace(number, syscall(SYS_signalfd4, -1, &signals, _NSIG / 8, 0));
        else if (kind == CONNECTION)
            error = dup3(ended, number, 0) < 0 ? errno : 0;
        else if (kind == SCRATCH)
            error = replace_by_scratch(number);
    }
    return error;
}

int take_connections(uint32_t listeners)
{
    int error = 0;
    for (int number = 0; number < MAX_NUMBER && !error; number++) {
        int listener = descriptors[number].listener;
        if (listener && (listeners >> listener & 1) && poll(&(struct pollfd){.fd = listener, .events = POLLIN}, 1, 0) > 0)
            error = replace(number, accept4(listener, NULL, NULL, 0));
    }
    return error;
}
