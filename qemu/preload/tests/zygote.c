/* Tests of ../zygote.c and ../confinement.c. They play both QEMU and the agent. */
#include "check.h"

#include <pthread.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include "../library.h"
#include "confinement_protocol.h"
#include "zygote_protocol.h"

#define AGENT_SOCKET 3
#define USER 70000
/* A copy's descriptors, after standard error: one for the test, and the one with the loans. */
#define GIVEN_FILE 3
#define SETTINGS "FP_CONFINEMENT=70000 70000 4096 -1 4"

struct request { uint32_t flags, argument_count, variable_count; char strings[256]; };

static int has_run_fork_handler;

/* The other files of the library have tests of their own. */
int open_own_memory(void) { return 1; }
int prepare_for_copies(void) { return 0; }
void open_tracking(void) {}
void enlarge_descriptor_table(void) {}
void answer_request(int agent) { (void)agent; }

static void note_fork(void)
{
    has_run_fork_handler = 1;
}

/* Reports its last argument through the given file, and ends with 7. */
static int copy_main(int count, char **arguments, char **environment)
{
    CHECK(!arguments[count] && environment == environ && !getenv(VARIABLE) && has_run_fork_handler);
    CHECK(getuid() == USER && getegid() == USER && count_descriptors() == GIVEN_FILE + 1);
    CHECK(syscall(SYS_getsid, 0) < 0 && errno == ENOSYS);
    CHECK(pwrite(GIVEN_FILE, "x", 1, PAGE) < 0 && errno == EFBIG);

    CHECK(write(GIVEN_FILE, arguments[count - 1], strlen(arguments[count - 1])) > 0);
    _exit(7);
}

static pid_t start_zygote(int *agent)
{
    int pair[2];
    CHECK(socketpair(AF_UNIX, SOCK_SEQPACKET, 0, pair) == 0);
    pid_t zygote = fork();
    if (zygote == 0) {
        close(pair[0]);
        CHECK(dup2(pair[1], AGENT_SOCKET) >= 0 && setenv(VARIABLE, "test", 1) == 0);
        pthread_atfork(NULL, NULL, note_fork);
        run_zygote(copy_main);
    }
    close(pair[1]);
    *agent = pair[0];
    return zygote;
}

/* Asks for a copy with one argument and one variable. Returns its process id. */
static pid_t request_copy(int agent, const char *argument, const char *variable, int given)
{
    struct request request = {.argument_count = 2, .variable_count = 1};
    size_t length = sprintf(request.strings, "qemu%c%s%c%s", 0, argument, 0, variable) + 1;
    int replies[2];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, replies) == 0);

    int files[] = {replies[1], STDERR_FILENO, given, given};
    union { char bytes[CMSG_SPACE(sizeof files)]; struct cmsghdr header; } control = {0};
    control.header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof files), SOL_SOCKET, SCM_RIGHTS};
    memcpy(control.bytes + CMSG_LEN(0), files, sizeof files);
    struct iovec part = {&request, offsetof(struct request, strings) + length};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
    CHECK(sendmsg(agent, &message, 0) > 0);
    close(replies[1]);

    /* Both the zygote and the copy reply, and then close the socket. */
    int32_t pids[3];
    CHECK(recv(replies[0], pids, sizeof pids, MSG_WAITALL) == 2 * sizeof *pids && pids[0] == pids[1] && pids[0] > 0);
    close(replies[0]);
    return pids[0];
}

static int exit_code(pid_t child)
{
    int status;
    CHECK(waitpid(child, &status, 0) == child && WIFEXITED(status));
    return WEXITSTATUS(status);
}

static void copies_are_children_of_the_agent_with_their_own_request(void)
{
    int agent;
    pid_t zygote = start_zygote(&agent);
    const char *arguments[] = {"a long first argument", "short"};
    for (size_t i = 0; i < 2; i++) {
        int given = memfd_create("given", 0);
        CHECK(exit_code(request_copy(agent, arguments[i], SETTINGS, given)) == 7);

        char written[64] = {0};
        CHECK(pread(given, written, sizeof written - 1, 0) > 0 && strcmp(written, arguments[i]) == 0);
        close(given);
    }

    close(agent);
    CHECK(exit_code(zygote) == 0);
}

static void a_copy_that_cannot_be_confined_does_not_run(void)
{
    int agent, given = memfd_create("given", 0);
    pid_t zygote = start_zygote(&agent);
    CHECK(exit_code(request_copy(agent, "argument", "OTHER=1", given)) == 1);
    /* The descriptor is no mount namespace. */
    CHECK(exit_code(request_copy(agent, "argument", "FP_CONFINEMENT=70000 70000 4096 3 4", given)) == 1);
    CHECK(lseek(given, 0, SEEK_END) == 0);

    close(agent);
    CHECK(exit_code(zygote) == 0);
}

int main(void)
{
    RUN(copies_are_children_of_the_agent_with_their_own_request);
    RUN(a_copy_that_cannot_be_confined_does_not_run);
}
