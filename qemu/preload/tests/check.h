/* Shared by the tests of the preloaded library. src/preload/tests.rs links each file of tests with the library's file
 * of the same name, and runs it in an empty folder. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGE 4096ul
#define TIMEOUT_SECONDS 60
/* No test has a descriptor with a higher number. */
#define MAX_DESCRIPTOR 512

#define CHECK(condition) ((condition) ? (void)0 : fail(__FILE__, __LINE__, #condition))
#define RUN(test) run(#test, test)

static inline _Noreturn void fail(const char *file, int line, const char *condition)
{
    fprintf(stderr, "%s:%d: failed: %s (errno: %m)\n", file, line, condition);
    _exit(1);
}

/* Runs a test in a process of its own, because the library's state cannot be reset. */
static inline void run(const char *name, void (*test)(void))
{
    fprintf(stderr, "%s\n", name);
    pid_t child = fork();
    if (child == 0) {
        alarm(TIMEOUT_SECONDS);
        test();
        exit(0);
    }
    int status;
    CHECK(child > 0 && waitpid(child, &status, 0) == child && status == 0);
}

static inline int listen_at(const char *path, int type)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strcpy(address.sun_path, path);
    unlink(path);
    int listener = socket(AF_UNIX, type, 0);
    CHECK(bind(listener, &address, sizeof address) == 0 && listen(listener, 8) == 0);
    return listener;
}

static inline int connect_to(const char *path)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strcpy(address.sun_path, path);
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(connect(fd, &address, sizeof address) == 0);
    return fd;
}

static inline int count_descriptors(void)
{
    int count = 0;
    for (int fd = 0; fd <= MAX_DESCRIPTOR; fd++)
        count += fcntl(fd, F_GETFD) >= 0;
    return count;
}
