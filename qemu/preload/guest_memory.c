/* Preloaded into QEMU: changes what the guest's main memory is mapped from. QEMU itself sees only anonymous memory, so
 * it has no descriptor with which it could change a file of a snapshot. src/preload.rs is the agent's side.
 *
 * FP_MEMORY is "BYTES SOCKET SHARED": the size of the memory, a listening socket for the agent's requests, and a file
 * that the guest uses as shared memory, or -1. */
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "memory_protocol.h"

#define PAGE 4096ul
#define BLOCK (BLOCK_PAGES * PAGE)
/* A flag in the state of a block, which the agent ignores. */
#define HAS_FILE 4
_Static_assert(!(HAS_FILE & (FREED | NEWLY_FREED)), "the flags of a block overlap");

/* KVM_PRE_FAULT_MEMORY of Linux 6.11, which older headers lack. */
struct pre_fault { uint64_t address, size, flags, padding[5]; };
#define PRE_FAULT_MEMORY _IOWR(0xae, 0xd5, struct pre_fault)

/* Followed by `extents` extents. For LEND, their bytes are the paths of the files. For FREEZE_CLOCK, the first two words
 * are the low and the high half of the clock. For HAND_OVER, the first word names the descriptor. */
struct request { uint32_t operation, extents; };
struct extent { uint32_t page, pages, file, file_page; };
/* The guest cannot write to the pages from `page` on. `note` is only stored for the agent. */
struct limit { uint32_t page, note; };
/* Takes the place of the only extent for SET_LIMIT and LOAD_LIMIT. The limit does not apply to the window. It is
 * stored in the window's first page, so that the guest can read it and snapshots contain it. */
struct limit_request { uint32_t window_page, window_pages; struct limit limit; };
_Static_assert(sizeof(struct limit_request) == sizeof(struct extent), "a limit does not fit into an extent");
/* Takes the place of the only extent for THAW. A stream has `count` pages at `offset`, each after its address. */
struct thaw_request { uint64_t offset; uint32_t count, listeners; };
_Static_assert(sizeof(struct thaw_request) == sizeof(struct extent), "the request does not fit into an extent");
/* Followed by the state of each block for STATUS and TAKE_STATUS, by a uint32_t for GET_VERSION, and by the limit for
 * LOAD_LIMIT. */
struct answer { int32_t error, is_shared; };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static char *memory;
static size_t size, block_count;
static unsigned char *blocks;
static int listener = -1, shared_file, is_shared;
static struct limit limit;
/* Both are 0 while there is no limit. */
static size_t window_start, window_end;
/* The page tables from before the memory was sealed, until there is time to take them down. */
static char *aside = MAP_FAILED;

static int advise(void *address, size_t length, int advice)
{
    return syscall(SYS_madvise, address, length, advice);
}

static int protect(size_t start, size_t end, int protection)
{
    return start < end && mprotect(memory + start, end - start, protection) ? errno : 0;
}

/* Applies the limit to a part of the memory. Private memory stays readable, because a capture may be about to copy
 * pages that the guest has just lost. In shared memory, even a read would allocate a page. */
static int enforce_limit(size_t start, size_t end)
{
    if (!window_end)
        return 0;
    int protection = is_shared ? PROT_NONE : PROT_READ;
    size_t closed = MAX(start, limit.page * PAGE);

    int error = protect(closed, MIN(end, window_start), protection);
    if (!error)
        error = protect(MAX(closed, window_end), end, protection);
    if (!error)
        error = protect(MAX(start, window_start), MIN(end, window_start + PAGE), PROT_READ);
    return error;
}

/* Replaces a part of the memory: by a part of `file`, or by zeros if `file` is -1. Returns an error number. */
static int replace(size_t at, size_t length, int sharing, int file, off_t offset)
{
    int flags = sharing | MAP_FIXED | MAP_NORESERVE | (file < 0 ? MAP_ANONYMOUS : 0);
    if (mmap(memory + at, length, PROT_READ | PROT_WRITE, flags, file, offset) == MAP_FAILED)
        return errno;
    /* Not for files on disk: Linux would then read 4 MiB around each page that the guest accesses. */
    if (file < 0 || file == shared_file)
        advise(memory + at, length, MADV_HUGEPAGE);
    size_t end = at + length;
    for (size_t block = at / BLOCK; block * BLOCK < end; block++) {
        if (file >= 0)
            blocks[block] |= HAS_FILE;
        else if (block * BLOCK >= at && (block + 1) * BLOCK <= end)
            blocks[block] &= ~HAS_FILE;
    }
    return enforce_limit(at, end);
}

static int replace_extent(const struct extent *extent, const int *files, size_t file_count)
{
    size_t at = extent->page * PAGE, length = extent->pages * PAGE;
    if (at + length > size || (extent->file != NO_FILE && extent->file >= file_count))
        return EINVAL;
    int file = extent->file == NO_FILE ? -1 : files[extent->file];
    return replace(at, length, MAP_PRIVATE, file, (off_t)extent->file_page * PAGE);
}

/* Maps extents over the memory, which frees the private pages there. All other memory stays as it is. */
static int overlay(const struct extent *extents, size_t count, const int *files, size_t file_count)
{
    int error = is_shared && count ? EINVAL : 0;
    for (size_t i = 0; i < count && !error; i++)
        error = replace_extent(&extents[i], files, file_count);
    return error;
}

/* Maps the extents of a snapshot. All other memory is zero. */
static int map(const struct extent *extents, size_t count, const int *files, size_t file_count)
{
    if (is_shared)
        return EINVAL;
    if (advise(memory, size, MADV_DONTNEED))
        return errno;
    return overlay(extents, count, files, file_count);
}

/* Maps the shared file privately, so that it never changes again. `file` is the same file, open for reading. `holes`
 * become anonymous memory, since any access to a hole would add a page to the file.
 *
 * The old page tables are moved to `aside`, which has room for an aligned copy of the memory. Taking them down in place
 * would take 50 ms per GiB of small pages, while the guest is paused. */
static int seal(const struct extent *holes, size_t count, int file)
{
    if (!is_shared)
        return EINVAL;
    aside = mmap(NULL, size + BLOCK, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    /* mremap() needs a single mapping, which a limit has split. If it fails, as before Linux 5.13, the page tables are
     * taken down in place. */
    if (aside != MAP_FAILED && !protect(0, size, PROT_READ | PROT_WRITE))
        mremap(memory, size, size, MREMAP_MAYMOVE | MREMAP_FIXED | MREMAP_DONTUNMAP,
               aside + BLOCK - (uintptr_t)aside % BLOCK);
    /* This closes the only descriptor with which the process could write to the file. */
    int error = dup3(file, shared_file, O_CLOEXEC) < 0 ? errno : replace(0, size, MAP_PRIVATE, shared_file, 0);
    is_shared = error != 0;
    for (size_t i = 0; i < count && !error; i++)
        error = replace_extent(&holes[i], NULL, 0);

    int limit_error = enforce_limit(0, size);
    return error ? error : limit_error;
}

static void drop_aside(void)
{
    if (aside != MAP_FAILED)
        munmap(aside, size + BLOCK);
    aside = MAP_FAILED;
}

/* New mappings lack the advice, so it is given again for each copy. */
int hide_guest_memory(void)
{
    return !advise(memory, size, MADV_DONTFORK) && (aside == MAP_FAILED || !advise(aside, size + BLOCK, MADV_DONTFORK));
}

int forget_guest_memory(void)
{
    if (shared_file >= 0)
        close(shared_file);
    shared_file = -1;
    aside = MAP_FAILED;
    is_shared = 0;
    window_start = window_end = 0;
    memset(blocks, 0, block_count);
    return replace(0, size, MAP_PRIVATE, -1, 0);
}

/* Writes the pages that a snapshot has in its stream, as a load would. */
static int read_pages(int stream, off_t offset, uint32_t count)
{
    struct { uint64_t address; char content[PAGE]; } *slots = malloc(16 * sizeof *slots);
    int error = slots ? 0 : ENOMEM;
    while (count && !error) {
        uint32_t batch = MIN(count, 16);
        ssize_t length = batch * sizeof *slots;
        if (pread(stream, slots, length, offset) != length)
            error = EIO;
        for (uint32_t i = 0; i < batch && !error; i++) {
            uint64_t at = be64toh(slots[i].address) / PAGE * PAGE;
            if (at < size)
                memcpy(memory + at, slots[i].content, PAGE);
            else
                error = EINVAL;
        }
        offset += length;
        count -= batch;
    }
    free(slots);
    return error;
}

static int complete_copy(const struct extent *extent, int stream)
{
    struct thaw_request request;
    memcpy(&request, extent, sizeof request);
    int error = read_pages(stream, request.offset, request.count);
    return error ? error : thaw(request.listeners);
}

static long disk_reads(void)
{
    struct rusage usage = {0};
    getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_majflt;
}

/* Takes the page faults for extents now, without changing their content. `vcpu` is a stopped processor of KVM, or -1.
 * With it, the pages also enter KVM's tables, at the guest's physical page `file_page`.
 *
 * Ends early if the files are not in the page cache: the guest may never need the pages that it would wait for. */
static int populate(const struct extent *extents, size_t count, int advice, int vcpu)
{
    long most_reads = disk_reads() + 4;
    for (size_t i = 0; i < count && disk_reads() <= most_reads; i++) {
        size_t at = extents[i].page * PAGE, length = extents[i].pages * PAGE;
        if (at + length > size)
            return EINVAL;
        /* A stream may have written the page with the limit, which is read-only by now. */
        if (window_end && at <= window_start && window_start < at + length)
            continue;
        if (advise(memory + at, length, advice))
            return errno;

        /* ENOENT means that the guest has no RAM there. Other errors mean that this KVM cannot map ahead. */
        struct pre_fault range = {.address = extents[i].file_page * PAGE, .size = length};
        if (vcpu >= 0 && ioctl(vcpu, PRE_FAULT_MEMORY, &range) && errno != ENOENT)
            vcpu = -1;
    }
    return 0;
}

/* Returns memory to the host that the guest has reported as free. It reads as zeros afterwards. */
static int give_back(size_t at, size_t length)
{
    if (is_shared)
        return advise(memory + at, length, MADV_REMOVE) ? errno : 0;
    for (size_t block = (at + BLOCK - 1) / BLOCK; (block + 1) * BLOCK <= at + length; block++) {
        /* Where a file is mapped, MADV_DONTNEED would bring its content back. */
        int error = blocks[block] & HAS_FILE ? replace(block * BLOCK, BLOCK, MAP_PRIVATE, -1, 0)
                    : advise(memory + block * BLOCK, BLOCK, MADV_DONTNEED) ? errno : 0;
        if (error)
            return error;
        blocks[block] |= FREED | NEWLY_FREED;
    }
    return 0;
}

static int give_back_beside_window(size_t start, size_t end)
{
    size_t low_end = MIN(end, window_start), high_start = MAX(start, window_end);
    int error = start < low_end ? give_back(start, low_end - start) : 0;
    return !error && high_start < end ? give_back(high_start, end - high_start) : error;
}

/* Replaces the limit, and frees the memory that the guest loses. */
static int store_limit(struct limit next)
{
    size_t old_end = MIN(size, limit.page * PAGE), new_end = MIN(size, next.page * PAGE);
    int error = new_end < old_end ? give_back_beside_window(new_end, old_end)
                                  : protect(old_end, new_end, PROT_READ | PROT_WRITE);
    if (!error)
        error = protect(window_start, window_start + PAGE, PROT_READ | PROT_WRITE);
    if (!error) {
        limit = next;
        memcpy(memory + window_start, &limit, sizeof limit);
    }
    return error;
}

/* Carries out SET_LIMIT or LOAD_LIMIT. The first request fixes the window. */
static int use_limit(uint32_t operation, const struct extent *extent)
{
    struct limit_request request;
    memcpy(&request, extent, sizeof request);
    if (!window_end) {
        size_t start = request.window_page * PAGE, end = start + request.window_pages * PAGE;
        if (start == end || end > size)
            return EINVAL;
        window_start = start;
        window_end = end;
        memcpy(&limit, memory + start, sizeof limit);
    }

    int error = operation == SET_LIMIT ? store_limit(request.limit) : 0;
    int limit_error = enforce_limit(0, size);
    return error ? error : limit_error;
}

/* Receives a request with its descriptors. Returns whether it is complete. */
static int receive(int agent, struct request *request, int *files, size_t *file_count)
{
    union { char bytes[CMSG_SPACE(MAX_FILES * sizeof(int))]; struct cmsghdr aligned; } control;
    struct iovec part = {request, sizeof *request};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control,
                             .msg_controllen = sizeof control};
    ssize_t length = recvmsg(agent, &message, MSG_WAITALL | MSG_CMSG_CLOEXEC);
    struct cmsghdr *header = length > 0 ? CMSG_FIRSTHDR(&message) : NULL;
    if (header && header->cmsg_type == SCM_RIGHTS) {
        *file_count = (header->cmsg_len - CMSG_LEN(0)) / sizeof(int);
        memcpy(files, CMSG_DATA(header), *file_count * sizeof(int));
    }
    return length == sizeof *request;
}

static size_t answer_length(uint32_t operation)
{
    if (operation == STATUS || operation == TAKE_STATUS)
        return sizeof(struct answer) + block_count;
    if (operation == LOAD_LIMIT)
        return sizeof(struct answer) + sizeof limit;
    return sizeof(struct answer) + (operation == GET_VERSION ? sizeof(uint32_t) : 0);
}

static int has_hung_up(int agent)
{
    return poll(&(struct pollfd){.fd = agent}, 1, 0) > 0;
}

/* Attaches `file`, unless it is -1. */
static void send_answer(int agent, struct answer *answer, size_t length, int file)
{
    union { char bytes[CMSG_SPACE(sizeof file)]; struct cmsghdr header; } control = {0};
    struct iovec part = {answer, length};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1};
    if (file >= 0) {
        control.header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof file), .cmsg_level = SOL_SOCKET,
                                          .cmsg_type = SCM_RIGHTS};
        memcpy(control.bytes + CMSG_LEN(0), &file, sizeof file);
        message.msg_control = &control;
        message.msg_controllen = sizeof control;
    }
    sendmsg(agent, &message, MSG_NOSIGNAL);
}

static void carry_out(int agent, const struct request *request, const struct extent *extents, const int *files,
                      size_t file_count)
{
    size_t length = answer_length(request->operation);
    struct answer *answer = calloc(1, length);
    if (!answer)
        return;

    /* The guest is still paused when its fork server starts. */
    if (request->operation != SERVE_FORKS)
        drop_aside();

    int handed_over = -1;
    pthread_mutex_lock(&lock);
    if (request->operation == GET_VERSION) {
        memcpy(answer + 1, &(uint32_t){VERSION}, sizeof(uint32_t));
    } else if (request->operation == STATUS || request->operation == TAKE_STATUS) {
        memcpy(answer + 1, blocks, block_count);
        for (size_t block = 0; request->operation == TAKE_STATUS && block < block_count; block++)
            blocks[block] &= ~NEWLY_FREED;
    } else if (request->operation == MAP) {
        answer->error = map(extents, request->extents, files, file_count);
    } else if (request->operation == OVERLAY) {
        /* An agent that no longer waits may have let the guest continue. */
        answer->error = has_hung_up(agent) ? EPIPE : overlay(extents, request->extents, files, file_count);
    } else if (request->operation == POPULATE_READ || request->operation == POPULATE_WRITE) {
        int advice = request->operation == POPULATE_READ ? MADV_POPULATE_READ : MADV_POPULATE_WRITE;
        answer->error = populate(extents, request->extents, advice, file_count ? files[0] : -1);
    } else if ((request->operation == SET_LIMIT || request->operation == LOAD_LIMIT) && request->extents == 1) {
        answer->error = use_limit(request->operation, extents);
        memcpy(answer + 1, &limit, length - sizeof *answer);
    } else if (request->operation == LEND) {
        answer->error = replace_loans((const char *)extents, request->extents * sizeof *extents, files, file_count);
    } else if (request->operation == FREEZE_CLOCK && request->extents == 1) {
        freeze_clock((uint64_t)extents->pages << 32 | extents->page);
    } else if (request->operation == HAND_OVER && request->extents == 1) {
        handed_over = offered_descriptor(extents->page);
    } else if (request->operation == SEAL && file_count == 1) {
        answer->error = seal(extents, request->extents, files[0]);
    } else if (request->operation == SERVE_FORKS && file_count == 1) {
        /* Each copy returns here, too. Its connections have ended, so it answers nobody. */
        answer->error = has_hung_up(agent) ? EPIPE : start_fork_server(files[0], listener);
    } else if (request->operation == THAW && request->extents == 1 && file_count == 1 && is_waiting_to_thaw()) {
        answer->error = complete_copy(extents, files[0]);
    } else {
        answer->error = EINVAL;
    }
    answer->is_shared = is_shared;
    pthread_mutex_unlock(&lock);

    /* If the agent has ended, the next one asks for the status. */
    send_answer(agent, answer, length, handed_over);
    free(answer);
}

/* A request is read completely before it is carried out, so an agent that ends in the middle changes nothing. */
void answer_request(int agent)
{
    struct request request;
    int files[MAX_FILES];
    size_t file_count = 0;
    if (receive(agent, &request, files, &file_count)) {
        ssize_t length = request.extents * sizeof(struct extent);
        struct extent *extents = malloc(length + 1);
        if (extents && (!length || recv(agent, extents, length, MSG_WAITALL) == length))
            carry_out(agent, &request, extents, files, file_count);
        free(extents);
    }

    while (file_count)
        close(files[--file_count]);
}

/* Answers one request per connection. */
static void *serve(void *unused)
{
    for (;;) {
        /* Leaves the processor to the rest of a capture for a moment, unless the agent waits. */
        if (!poll(&(struct pollfd){.fd = listener, .events = POLLIN}, 1, aside == MAP_FAILED ? -1 : 20)) {
            drop_aside();
            continue;
        }

        int agent = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
        if (agent < 0) {
            usleep(1000);
            continue;
        }

        answer_request(agent);
        close(agent);
    }
    return unused;
}

int start_thread(void *(*run)(void *))
{
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_t thread;
    int error = pthread_create(&thread, NULL, run, NULL);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    return error ? error : pthread_detach(thread);
}

/* Takes charge of a new block of RAM if it is the main memory. */
static void notice(char *address, size_t length)
{
    const char *settings = getenv(VARIABLE);
    if (!settings || sscanf(settings, "%zu %d %d", &size, &listener, &shared_file) != 3 || length != size)
        return;
    memory = address;
    block_count = (size + BLOCK - 1) / BLOCK;
    blocks = calloc(block_count, 1);
    is_shared = shared_file >= 0;
    int error = !blocks ? ENOMEM : is_shared ? replace(0, size, MAP_SHARED, shared_file, 0) : 0;
    if (!error)
        error = start_thread(serve);
    if (error) {
        fprintf(stderr, "cannot set up the guest's memory: %s\n", strerror(error));
        _exit(1);
    }
}

/* QEMU gives the advice MADV_DONTFORK for each block of RAM that it creates (system/physmem.c, ram_block_add), and
 * MADV_DONTNEED for pages that the balloon device reports as free (ram_block_discard_range). */
__attribute__((visibility("default"))) int madvise(void *address, size_t length, int advice)
{
    if (advice == MADV_DONTFORK && !memory)
        notice(address, length);
    /* A copy needs the firmware and the screen. */
    if (advice == MADV_DONTFORK && is_copyable())
        return 0;
    size_t at = (uintptr_t)address - (uintptr_t)memory;
    if (advice != MADV_DONTNEED || !memory || at >= size || length > size - at)
        return advise(address, length, advice);
    pthread_mutex_lock(&lock);
    /* A guest that reports the window as free must not change the stored limit. */
    int error = give_back_beside_window(at, at + length);
    pthread_mutex_unlock(&lock);
    if (error)
        errno = error;
    return error ? -1 : 0;
}
