/* Preloaded into QEMU: the agent's request for a new process, as zygotes and fork servers read it. src/zygote/request.rs
 * is the agent's side. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "request.h"

static struct prctl_mm_map layout;
static size_t tid_offset, join_offset;

pid_t *cached_tid(pthread_t thread)
{
    return (pid_t *)(thread + tid_offset);
}

int *join_word(pthread_t thread)
{
    return (int *)(thread + join_offset);
}

/* Asks the kernel which word glibc has registered for this thread. A zygote's copy has none, and keeps the zygote's answer. */
static int find_join_word(void)
{
    char *word = NULL;
    if (!join_offset && !prctl(PR_GET_TID_ADDRESS, &word) && word)
        join_offset = word - (char *)pthread_self();
    return join_offset != 0;
}

/* Finds glibc's copy of a thread's id, as debuggers do. Returns whether that worked. */
static int find_cached_tid(void)
{
    const struct { uint32_t bits, count, offset; } *field = dlsym(RTLD_NEXT, "_thread_db_pthread_tid");
    tid_offset = field ? field->offset : 0;
    return field && *cached_tid(pthread_self()) == getpid();
}

/* Reads the addresses that PR_SET_MM_MAP must be given again. Returns whether that worked, and there is one thread. */
static int read_layout(void)
{
    char line[1024] = {0};
    int file = open("/proc/self/stat", O_RDONLY | O_CLOEXEC);
    if (file < 0)
        return 0;
    char *at = read(file, line, sizeof line - 1) > 0 ? strrchr(line, ')') : NULL;
    close(file);
    if (!at)
        return 0;

    /* Numbered as in proc_pid_stat(5). */
    uint64_t fields[48] = {0};
    at += strlen(") R");
    for (int i = 4; i < 48; i++)
        fields[i] = strtoull(at, &at, 10);
    layout = (struct prctl_mm_map){.start_code = fields[26], .end_code = fields[27], .start_stack = fields[28],
                                   .start_data = fields[45], .end_data = fields[46], .start_brk = fields[47],
                                   .exe_fd = -1};
    return fields[20] == 1;
}

struct process_request *new_request(void)
{
    return find_cached_tid() && find_join_word() && read_layout() ? calloc(1, sizeof(struct process_request)) : NULL;
}

int receive_request(int agent, struct process_request *request)
{
    union { char bytes[CMSG_SPACE(sizeof request->files)]; struct cmsghdr aligned; } control;
    struct iovec part = {&request->message, sizeof request->message};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control,
                             .msg_controllen = sizeof control};
    ssize_t length = TEMP_FAILURE_RETRY(recvmsg(agent, &message, 0));
    struct cmsghdr *header = length > 0 ? CMSG_FIRSTHDR(&message) : NULL;
    if (!header || (message.msg_flags & (MSG_TRUNC | MSG_CTRUNC)))
        return 0;
    /* A copy must not find the end of an earlier request. */
    if (request->length > length)
        memset((char *)&request->message + length, 0, request->length - length);
    request->length = length;

    request->file_count = (header->cmsg_len - CMSG_LEN(0)) / sizeof(int);
    memcpy(request->files, CMSG_DATA(header), request->file_count * sizeof(int));
    return 1;
}

int reply(const struct process_request *request, int32_t word)
{
    return send(request->files[REPLY], &word, sizeof word, MSG_NOSIGNAL) == sizeof word;
}

void close_files(struct process_request *request)
{
    while (request->file_count)
        close(request->files[--request->file_count]);
}

int show_strings(const char *arguments, const char *variables, const char *end)
{
    layout.arg_start = (uintptr_t)arguments;
    layout.arg_end = layout.env_start = (uintptr_t)variables;
    layout.env_end = (uintptr_t)end;
    layout.brk = (uintptr_t)sbrk(0);
    return prctl(PR_SET_MM, PR_SET_MM_MAP, &layout, sizeof layout, 0);
}

/* Fills `list` with the `count` strings at `at`. Returns their end. */
static char *split(char *at, char **list, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++, at += strlen(at) + 1)
        list[i] = at;
    return at;
}

int take_strings(struct process_request *request)
{
    uint32_t argument_count = request->message.argument_count, variable_count = request->message.variable_count;
    free(request->arguments);
    request->arguments = calloc(argument_count + variable_count + 2, sizeof *request->arguments);
    if (!request->arguments)
        return -1;

    environ = request->arguments + argument_count + 1;
    char *variables = split(request->message.strings, request->arguments, argument_count);
    return show_strings(request->message.strings, variables, split(variables, environ, variable_count));
}
