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
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "request.h"

#define AGENT_SOCKET 3
#define MAX_HANDLERS 32
/* From QEMU's include/qemu/module.h. */
#define MODULE_INIT_QOM 3

static struct process_request *request;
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

/* Gives the descriptors their numbers, and closes all of the zygote's. Only the reply's socket stays besides. */
static int take_descriptors(void)
{
    int *files = request->files, count = request->file_count - !!(request->message.flags & HAS_CGROUP);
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

/* Does in a copy what `os::sys::spawn` does, except for the settings that are inherited from the zygote. */
static void set_up_copy(void)
{
    *cached_tid(pthread_self()) = getpid();
    /* The zygote sends the id as well, because either process may be killed before it does. */
    if (take_strings(request) || !reply(request, getpid()) || take_descriptors() || setsid() < 0 ||
        prctl(PR_SET_THP_DISABLE, !(request->message.flags & HUGE_PAGES), 0, 0, 0)) {
        reply(request, -errno);
        _exit(1);
    }
    close(request->files[REPLY]);

    open_tracking();
    enlarge_descriptor_table();
}

/* Unlike fork(3), makes the copy a child of the agent, which needs its exit status. */
static pid_t create_copy(void)
{
    /* Docker's filter of system calls refuses clone3(2). */
    if (!(request->message.flags & HAS_CGROUP))
        return syscall(SYS_clone, CLONE_PARENT, NULL, NULL, NULL, 0);

    struct clone_args options = {.flags = CLONE_PARENT | CLONE_INTO_CGROUP, .cgroup = request->files[request->file_count - 1]};
    return syscall(SYS_clone3, &options, sizeof options);
}

/* Returns only in copies. */
static void serve(void)
{
    request = new_request();
    if (!request)
        _exit(1);

    while (receive_request(AGENT_SOCKET, request)) {
        pid_t pid = create_copy();
        if (pid == 0)
            return;
        reply(request, pid < 0 ? -errno : pid);
        close_files(request);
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
    exit(start(request->message.argument_count, request->arguments, environ));
}
