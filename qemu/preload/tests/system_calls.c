/* Tests of ../system_calls.c. They end with _exit(2), because the sanitizers' last check needs forbidden calls. */
#include "check.h"

#include <pthread.h>
#include <signal.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include "../library.h"
#include "confinement_protocol.h"

static int log_file, test_output;

static void restrict_with_log(const char *more)
{
    log_file = memfd_create("log", 0);
    test_output = dup(STDERR_FILENO);
    CHECK(dup3(log_file, STDERR_FILENO, 0) >= 0 && restrict_system_calls(more, 0));
}

/* Returns the log, and lets CHECK print to the test's output again. */
static const char *finish_log(void)
{
    static char text[PAGE];
    dup3(test_output, STDERR_FILENO, 0);
    CHECK(pread(log_file, text, sizeof text - 1, 0) >= 0);
    return text;
}

static int is_refused(long result)
{
    return result < 0 && errno == ENOSYS;
}

static void each_refusal_is_logged_once_by_its_name(void)
{
    pid_t parent = getppid();
    restrict_with_log("");
    int refused = 0;
    for (int i = 0; i < 2; i++)
        refused += is_refused(syscall(SYS_socket, AF_INET, SOCK_STREAM, 0)) +
                   is_refused(syscall(SYS_ioctl, -1, FIOASYNC)) + is_refused(syscall(9999)) +
                   is_refused(syscall(SYS_tgkill, parent, parent, 0)) + is_refused(syscall(SYS_clone3, 0, 0));
    int can_signal_itself = syscall(SYS_tgkill, getpid(), gettid(), 0) == 0;

    const char *log = finish_log();
    char expected[PAGE];
    snprintf(expected, sizeof expected, "%ssocket\n%sioctl:0x5452\n%s9999\n%stgkill\n", REFUSAL_PREFIX, REFUSAL_PREFIX,
             REFUSAL_PREFIX, REFUSAL_PREFIX);
    CHECK(refused == 10 && can_signal_itself && strcmp(log, expected) == 0);
    _exit(0);
}

static void a_thread_that_blocks_all_signals_survives_a_refusal(void)
{
    sigset_t all;
    sigfillset(&all);
    CHECK(pthread_sigmask(SIG_SETMASK, &all, NULL) == 0);
    restrict_with_log("");
    int was_refused = is_refused(syscall(SYS_getsid, 0));

    const char *log = finish_log();
    CHECK(was_refused && strstr(log, "getsid"));
    _exit(0);
}

static void the_administrator_can_allow_more(void)
{
    CHECK(!restrict_system_calls(" no_such_call", 0) && errno == EINVAL);
    restrict_with_log(" getsid 111 ioctl:0x5452");
    int works = syscall(SYS_getsid, 0) >= 0 && syscall(SYS_getpgrp) >= 0;
    int reaches_kernel = syscall(SYS_ioctl, -1, FIOASYNC) < 0 && errno == EBADF;
    int other_is_refused = is_refused(syscall(SYS_ioctl, -1, FIOCLEX));

    finish_log();
    CHECK(works && reaches_kernel && other_is_refused);
    _exit(0);
}

int main(void)
{
    RUN(each_refusal_is_logged_once_by_its_name);
    RUN(a_thread_that_blocks_all_signals_survives_a_refusal);
    RUN(the_administrator_can_allow_more);
}
