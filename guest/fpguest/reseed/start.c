/* Maps the counter when a program starts, and finds out which program that is. */
#include "library.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <unistd.h>

const volatile uint32_t *generation;
uint32_t first_generation;
const char *home;

bool program_is(const char *prefix) {
    char path[1024];
    ssize_t size = readlink("/proc/self/exe", path, sizeof path - 1);
    if (size <= 0) return false;
    path[size] = 0;

    const char *name = strrchr(path, '/');
    return name && !strncmp(name + 1, prefix, strlen(prefix));
}

/* Reads /proc, because musl passes no arguments to a constructor. */
bool any_option(bool (*matches)(const char *previous, const char *argument), bool also_of_script) {
    char all[32768];
    int file = open("/proc/self/cmdline", O_RDONLY | O_CLOEXEC);
    if (file < 0) return true;
    ssize_t size = read(file, all, sizeof all - 1);
    close(file);
    if (size <= 0) return true;
    all[size] = 0;

    const char *previous = "";
    for (const char *argument = all + strlen(all) + 1; argument < all + size; argument += strlen(argument) + 1) {
        /* Only the interpreter knows which options take a value, so a word after any of them may be one. */
        bool may_be_value = previous[0] == '-' && !strchr(previous, '=');
        if (!strcmp(argument, "--") || (argument[0] != '-' && !may_be_value && !also_of_script)) return false;
        if (matches(previous, argument)) return true;
        /* These end Python's options. */
        if (program_is("python") && (!strcmp(argument, "-m") || !strcmp(argument, "-c"))) return false;
        previous = argument;
    }
    return size == sizeof all - 1 && !also_of_script;
}

static bool map_counter(const char *directory, const char *path) {
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return false;
    const uint32_t *counter = mmap(NULL, sizeof *counter, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (counter == MAP_FAILED) return false;

    home = directory;
    first_generation = *counter;
    generation = counter;
    return true;
}

/* The counter is mapped now, because the program may later change its root or forbid itself to open files. */
__attribute__((constructor)) static void start(void) {
    bool is_privileged = getauxval(AT_SECURE);
    const char *setting = is_privileged ? NULL : getenv("FORKYPIG_RESEED");
    if (setting && !strcmp(setting, "off")) return;

    int saved = errno;
    bool is_mapped = map_counter(GUEST_HOME, GUEST_HOME "/generation") ||
                     map_counter(CONTAINER_HOME, CONTAINER_HOME "/generation");
    if (is_mapped && !is_privileged) {
        start_python();
        start_node();
    }
    errno = saved;
}
