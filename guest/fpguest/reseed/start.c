/* Maps the counter when a program starts, and prepares the runtimes that the library knows. */
#include "library.h"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <unistd.h>

#pragma weak dlsym

const volatile uint32_t *generation;
uint32_t first_generation;
const char *home;
int (*next_getpid)(void), (*next_chroot)(const char *);

static void map_counter(const char *directory) {
    char path[64];
    strcat(strcpy(path, directory), "/reseed/generation");
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return;
    const uint32_t *counter = mmap(NULL, sizeof *counter, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (counter == MAP_FAILED) return;

    home = directory;
    first_generation = *counter;
    generation = counter;
}

/* All of this happens now, because the program may later change its root, forbid itself to open files, or call one of
 * our exports in a signal handler. */
__attribute__((constructor)) static void start(void) {
    if (dlsym) {
        next_getpid = dlsym(RTLD_NEXT, "getpid");
        next_chroot = dlsym(RTLD_NEXT, "chroot");
    }

    int saved = errno;
    bool is_privileged = getauxval(AT_SECURE);
    const char *setting = is_privileged ? NULL : getenv("FORKYPIG_RESEED");
    bool is_off = setting && !strcmp(setting, "off");
    for (size_t n = 0; n < COUNT(state_directories) && !is_off && !generation; n++) map_counter(state_directories[n]);
    if (generation && !is_privileged) {
        start_python();
        start_node();
    }
    errno = saved;
}
