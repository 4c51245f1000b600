/* Preloaded into QEMU: confines a process before QEMU's main function runs. src/confinement.rs is the agent's side.
 *
 * The process still has one thread and the agent's user, and has read nothing that a guest or a user has written. */
#define _GNU_SOURCE
#include <errno.h>
#include <grp.h>
#include <limits.h>
#include <linux/capability.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "confinement_protocol.h"
#include "library.h"

#define HOST_NAME "forkypig"
/* Enough for the queues of 255 processors, and for the interrupts of PCI devices. */
#define MAX_OPEN_FILES 32768

static void require(int has_worked, const char *step)
{
    if (!has_worked) {
        fprintf(stderr, "cannot confine the process: cannot %s: %s\n", step, strerror(errno));
        _exit(1);
    }
}

/* The root folder has an empty folder with the path of the data directory. As the working directory, it shows in /proc
 * which node a process belongs to. */
static void enter_namespaces(int mounts)
{
    char directory[PATH_MAX];
    require(getcwd(directory, sizeof directory) != NULL, "read the working directory");

    require(!unshare(CLONE_NEWIPC | CLONE_NEWUTS), "create namespaces");
    require(!sethostname(HOST_NAME, strlen(HOST_NAME)) && !setdomainname("", 0), "hide the host's name");
    require(!setns(mounts, CLONE_NEWNS) && !chdir(directory), "enter the root folder");
    close(mounts);
}

/* The hard limit for the size of files stays, so that the agent can let the disk grow. The filter keeps the process
 * from raising the soft one. */
static void set_limits(rlim_t max_file_bytes)
{
    struct rlimit size, open_files;
    require(!getrlimit(RLIMIT_FSIZE, &size) && !getrlimit(RLIMIT_NOFILE, &open_files), "read the limits");
    size.rlim_cur = MIN(size.rlim_max, max_file_bytes);
    open_files.rlim_cur = open_files.rlim_max = MIN(open_files.rlim_max, MAX_OPEN_FILES);

    require(!setrlimit(RLIMIT_FSIZE, &size) && !setrlimit(RLIMIT_NOFILE, &open_files) &&
                !setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0}),
            "set the limits");
    /* A write beyond the limit then fails, instead of ending the VM. */
    signal(SIGXFSZ, SIG_IGN);
}

static void drop_privileges(uid_t uid, gid_t gid)
{
    struct __user_cap_header_struct version = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct no_capabilities[2] = {0};
    if (uid != SAME_USER)
        require(!setgroups(0, NULL) && !setresgid(gid, gid, gid) && !setresuid(uid, uid, uid) &&
                    !syscall(SYS_capset, &version, no_capabilities),
                "change the user");

    /* A program that receives core dumps through a pipe gets them whatever RLIMIT_CORE says. */
    require(!prctl(PR_SET_DUMPABLE, 0, 0, 0, 0), "forbid core dumps");
}

void confine(void)
{
    const char *settings = getenv(SETTINGS_VARIABLE);
    unsigned uid = 0, gid = 0;
    unsigned long max_file_bytes = 0;
    int mounts = -1, loans = -1, length = 0;
    errno = EINVAL;
    require(settings && sscanf(settings, "%u %u %lu %d %d%n", &uid, &gid, &max_file_bytes, &mounts, &loans, &length) == 5,
            "read the settings");

    answer_request(loans);
    close(loans);
    if (getenv(HAND_OVER_VARIABLE))
        require(open_own_memory(), "open its memory for the agent");
    /* If this fails, the agent learns it at each capture, and loads the forks. */
    int allows_copies = getenv(COPYABLE_VARIABLE) && prepare_for_copies();

    if (mounts >= 0)
        enter_namespaces(mounts);
    set_limits(max_file_bytes);
    drop_privileges(uid, gid);
    require(restrict_system_calls(settings + length, allows_copies), "restrict the system calls");
}
