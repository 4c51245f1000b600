/* Preloaded into QEMU: turns a process into a zygote, which creates QEMU processes as copies of itself. The copies need
 * not load and link QEMU's libraries. src/zygote.rs is the agent's side.
 *
 * A zygote has the agent's user and one thread. It stops before QEMU's main function, reads only from the agent, and
 * ends when the agent closes its socket. A copy calls that function once it is confined. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/sched.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "zygote_protocol.h"

#define AGENT_SOCKET 3
#define MAX_HANDLERS 32
/* From QEMU's include/qemu/module.h. */
#define MODULE_INIT_QOM 3

/* The descriptors of a request. After OUTPUT come those for QEMU, and then the control group with HAS_CGROUP. */
enum { REPLY, OUTPUT };

/* `strings` has the arguments and then the environment, each with a null byte at its end. */
struct request {
    uint32_t flags, argument_count, variable_count;
    char strings[MAX_STRING_BYTES];
};

static struct request *request;
static int files[MAX_DESCRIPTORS], file_count;
static char **arguments;
static struct prctl_mm_map layout;
static pid_t *cached_tid;
static struct fork_handler { void (*prepare)(void), (*child)(void); } handlers[MAX_HANDLERS];
static unsigned handler_count;

/* Notes what pthread_atfork(3) registers, because only fork(3) would run it. This way, libraries seed their random
 * numbers again, and QEMU starts its RCU thread. */
int __register_atfork(void (*prepare)(void), void (*parent)(void), void (*child)(void), void *library)
{
    if (getenv(VARIABLE)) {
        if (handler_count == MAX_HANDLERS)
            _exit(1);
        handlers[handler_count++] = (struct fork_handler){prepare, child};
    }
    typeof(__register_atfork) *real = dlsym(RTLD_NEXT, "__register_atfork");
    return real(prepare, parent, child, library);
}

static void run_fork_handlers(void)
{
    for (unsigned i = handler_count; i-- > 0;)
        if (handlers[i].prepare)
            handlers[i].prepare();
    for (unsigned i = 0; i < handler_count; i++)
        if (handlers[i].child)
            handlers[i].child();
}

/* A zygote skips the thread that a constructor of QEMU starts. Copies would lack it anyway, and inherit its locks. */
int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument)
{
    if (getenv(VARIABLE))
        return 0;
    typeof(pthread_create) *real = dlsym(RTLD_NEXT, "pthread_create");
    return real(thread, attributes, run, argument);
}

/* Initializes the classes of all device types, which QEMU's main function then skips. It would make the same two calls,
 * whatever its arguments are. Only a QEMU with loadable modules exports these functions. */
static void initialize_types(void)
{
    void (*register_types)(int) = dlsym(RTLD_DEFAULT, "module_call_init");
    void *(*list_classes)(const char *, _Bool) = dlsym(RTLD_DEFAULT, "object_class_get_list");
    if (register_types && list_classes) {
        register_types(MODULE_INIT_QOM);
        list_classes("machine", 0);
    }
}

/* Finds glibc's copy of the thread's id, as debuggers do. Returns whether that worked. */
static int find_cached_tid(void)
{
    const struct { uint32_t bits, count, offset; } *field = dlsym(RTLD_NEXT, "_thread_db_pthread_tid");
    cached_tid = field ? (pid_t *)(pthread_self() + field->offset) : NULL;
    return cached_tid && *cached_tid == getpid();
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

/* Fills `list` with the `count` strings at `at`. Returns their end. */
static char *split(char *at, char **list, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++, at += strlen(at) + 1)
        list[i] = at;
    return at;
}

/* Sets the arguments and the environment, also those that /proc shows. The agent recognizes its processes by them. */
static int take_strings(void)
{
    arguments = calloc(request->argument_count + request->variable_count + 2, sizeof *arguments);
    if (!arguments)
        return -1;
    environ = arguments + request->argument_count + 1;
    char *variables = split(request->strings, arguments, request->argument_count);

    layout.arg_start = (uintptr_t)request->strings;
    layout.arg_end = layout.env_start = (uintptr_t)variables;
    layout.env_end = (uintptr_t)split(variables, environ, request->variable_count);
    layout.brk = (uintptr_t)sbrk(0);
    return prctl(PR_SET_MM, PR_SET_MM_MAP, &layout, sizeof layout, 0);
}

/* Gives the descriptors their numbers, and closes all of the zygote's. Only the reply's socket stays besides. */
static int take_descriptors(void)
{
    int count = file_count - !!(request->flags & HAS_CGROUP);
    /* Above all target numbers first. Otherwise dup2 could replace one that is still needed. */
    for (int i = 0; i < count; i++) {
        int moved = fcntl(files[i], F_DUPFD, 2 * MAX_DESCRIPTORS);
        if (moved < 0)
            return -1;
        files[i] = moved;
    }

    int next = STDERR_FILENO;
    for (int i = OUTPUT; i < count; i++)
        if (dup2(files[i], next++) < 0)
            return -1;
    return dup2(STDERR_FILENO, STDOUT_FILENO) < 0 || close_range(next, files[REPLY] - 1, 0) ||
           close_range(files[REPLY] + 1, ~0u, 0);
}

/* With a common canary, an attacker could guess it byte by byte, with one fork for each attempt. No caller that has the
 * old canary on its stack may return. */
__attribute__((no_stack_protector)) static void renew_stack_canary(void)
{
    uint64_t canary;
    if (getrandom(&canary, sizeof canary, 0) != sizeof canary)
        _exit(1);
    __asm__ volatile("mov %0, %%fs:0x28" : : "r"(canary << 8) : "memory");
}

/* Sends a process id, or a negative error number. Returns whether the agent still listens. */
static int reply(int32_t word)
{
    return send(files[REPLY], &word, sizeof word, MSG_NOSIGNAL) == sizeof word;
}

/* Does in a copy what `os::sys::spawn` does, except for the settings that are inherited from the zygote. */
static void set_up_copy(void)
{
    *cached_tid = getpid();
    /* The zygote sends the id as well, because either process may be killed before it does. */
    if (take_strings() || !reply(getpid()) || take_descriptors() || setsid() < 0 ||
        prctl(PR_SET_THP_DISABLE, !(request->flags & HUGE_PAGES), 0, 0, 0)) {
        reply(-errno);
        _exit(1);
    }
    close(files[REPLY]);

    open_tracking();
    enlarge_descriptor_table();
}

/* Waits for a request. Returns whether a complete one has arrived. */
static int receive(void)
{
    union { char bytes[CMSG_SPACE(sizeof files)]; struct cmsghdr aligned; } control;
    struct iovec part = {request, sizeof *request};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control,
                             .msg_controllen = sizeof control};
    ssize_t length = TEMP_FAILURE_RETRY(recvmsg(AGENT_SOCKET, &message, 0));
    struct cmsghdr *header = length > 0 ? CMSG_FIRSTHDR(&message) : NULL;
    if (!header || (message.msg_flags & (MSG_TRUNC | MSG_CTRUNC)))
        return 0;
    /* A copy must not find the end of an earlier request. */
    static ssize_t last_length;
    if (last_length > length)
        memset((char *)request + length, 0, last_length - length);
    last_length = length;

    file_count = (header->cmsg_len - CMSG_LEN(0)) / sizeof(int);
    memcpy(files, CMSG_DATA(header), file_count * sizeof(int));
    return 1;
}

/* Unlike fork(3), makes the copy a child of the agent, which needs its exit status. */
static pid_t create_copy(void)
{
    /* Docker's filter of system calls refuses clone3(2). */
    if (!(request->flags & HAS_CGROUP))
        return syscall(SYS_clone, CLONE_PARENT, NULL, NULL, NULL, 0);

    struct clone_args options = {.flags = CLONE_PARENT | CLONE_INTO_CGROUP, .cgroup = files[file_count - 1]};
    return syscall(SYS_clone3, &options, sizeof options);
}

/* Returns only in copies. */
static void serve(void)
{
    request = malloc(sizeof *request);
    if (!request || !find_cached_tid() || !read_layout())
        _exit(1);

    while (receive()) {
        pid_t pid = create_copy();
        if (pid == 0)
            return;
        reply(pid < 0 ? -errno : pid);
        while (file_count)
            close(files[--file_count]);
    }
    _exit(0);
}

void run_zygote(main_function *start)
{
    if (getenv(TYPES_VARIABLE))
        initialize_types();
    serve();

    set_up_copy();
    confine();
    renew_stack_canary();
    run_fork_handlers();
    exit(start(request->argument_count, arguments, environ));
}
