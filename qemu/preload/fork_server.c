/* Preloaded into QEMU: makes a fork server, a copy of a paused process that only makes further copies. These keep the
 * code that QEMU has translated. src/fork_server/mod.rs is the agent's side, and explains the whole.
 *
 *     the VM        parks its threads, forks, continues
 *     fork server     `-- gives up what is writable, and waits for requests
 *     copy                  `-- takes its own descriptors, waits for its memory (MAP), starts its threads (THAW)
 *
 * All of this runs in the library's thread, which is the only one in a fork server, and in a copy before THAW. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "request.h"

/* What `ps` shows of a fork server. */
static const char TITLE[] = "qemu-system-x86_64\0--forkypig-fork-server";

/* NULL unless the process can be copied. */
static struct process_request *request;
static char *title;
static int is_frozen;

int prepare_for_copies(void)
{
    title = malloc(sizeof TITLE);
    if (title)
        memcpy(title, TITLE, sizeof TITLE);
    request = title && note_threads() ? new_request() : NULL;
    return request != NULL;
}

int is_copyable(void)
{
    return request != NULL;
}

static void fill_randomly(char *bytes, size_t length)
{
    while (length) {
        ssize_t count = TEMP_FAILURE_RETRY(getrandom(bytes, length, 0));
        if (count < 0)
            abort();
        bytes += count;
        length -= count;
    }
}

/* QEMU takes the guest's random numbers (virtio-rng, RDRAND) from one of these two. Their generators are in the process's
 * memory, so all copies would repeat them. */
int gnutls_rnd(int level, void *bytes, size_t length)
{
    if (!is_copyable())
        return ((typeof(gnutls_rnd) *)dlsym(RTLD_NEXT, "gnutls_rnd"))(level, bytes, length);
    fill_randomly(bytes, length);
    return 0;
}

void gcry_randomize(void *bytes, size_t length, int level)
{
    if (is_copyable())
        fill_randomly(bytes, length);
    else
        ((typeof(gcry_randomize) *)dlsym(RTLD_NEXT, "gcry_randomize"))(bytes, length, level);
}

/* Unlike fork(3), makes the copy a child of the agent, which needs its exit status. */
static pid_t copy_process(void)
{
    pid_t pid = syscall(SYS_clone, CLONE_PARENT, NULL, NULL, NULL, 0);
    if (pid == 0)
        adopt_own_thread();
    return pid;
}

/* Returns an error number. The agent has closed the socket of the reply before the threads start. */
static int set_up_copy(int last_inherited)
{
    if (request->file_count != OUTPUT + 1 + last_inherited - STDERR_FILENO)
        return EINVAL;
    if (take_strings(request) || setsid() < 0 || prctl(PR_SET_THP_DISABLE, !(request->message.flags & HUGE_PAGES), 0, 0, 0))
        return errno;

    open_tracking();
    return reopen_own_memory() ? renew_descriptors(request->files + OUTPUT, request->files[REPLY]) : errno;
}

/* Returns only in copies. */
static void serve(int agent, int last_inherited)
{
    close_tracking();
    close_own_memory();
    int error = replace_loans("", 0, NULL, 0);
    if (!error)
        error = forget_guest_memory();
    if (!error)
        error = give_up_descriptors(last_inherited, agent);
    if (!error && (show_strings(title, title + sizeof TITLE, title + sizeof TITLE) || setsid() < 0))
        error = errno;

    /* The agent learns the process id from the kernel, because it cannot trust this process. */
    if (send(agent, &(int32_t){-error}, sizeof(int32_t), MSG_NOSIGNAL) < 0 || error)
        _exit(1);

    while (receive_request(agent, request)) {
        pid_t pid = copy_process();
        if (pid == 0) {
            error = set_up_copy(last_inherited);
            if (!reply(request, -error) || error)
                _exit(1);
            close_files(request);
            return;
        }
        if (pid < 0)
            reply(request, -errno);
        close_files(request);
    }
    _exit(0);
}

int start_fork_server(int agent, int last_inherited)
{
    if (!is_copyable() || is_frozen)
        return EINVAL;
    if (!park_threads())
        return EBUSY;

    pid_t pid = hide_guest_memory() ? copy_process() : -1;
    if (pid == 0) {
        serve(agent, last_inherited);
        is_frozen = 1;
        return 0;
    }
    int error = pid < 0 ? errno : 0;
    release_threads();
    return error;
}

int is_waiting_to_thaw(void)
{
    return is_frozen;
}

int thaw(uint32_t listeners)
{
    is_frozen = 0;
    int error = take_connections(listeners);
    return error ? error : restart_threads();
}
