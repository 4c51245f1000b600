/* Preloaded into QEMU: takes control before its main function. A process becomes a zygote here, or is confined. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <unistd.h>

#include "confinement_protocol.h"
#include "library.h"
#include "zygote_protocol.h"

static main_function *qemu_main;

/* Returns the position of the last argument that begins with MARKER, or 0. */
static int find_marker(int count, char **arguments)
{
    while (--count > 0)
        if (strncmp(arguments[count], MARKER, strlen(MARKER)) == 0)
            return count;
    return 0;
}

/* False for a wrapper, such as a shell, which must still execute QEMU. Every QEMU has GLib. */
static int is_qemu(void)
{
    return dlsym(RTLD_DEFAULT, "g_main_context_default") != NULL;
}

static int main_without_marker(int count, char **arguments, char **environment)
{
    int at = find_marker(count, arguments);
    memmove(&arguments[at], &arguments[at + 1], (count - at) * sizeof *arguments);
    return qemu_main(count - 1, arguments, environment);
}

static int zygote_main(void)
{
    run_zygote(main_without_marker);
}

/* A program calls this when its libraries are linked. It runs the program's constructors, and then `start`. */
int __libc_start_main(void *start, int argc, char **argv, void *init, void *fini, void *loader_fini, void *stack_end)
{
    const char *zygote_program = getenv(VARIABLE);
    qemu_main = start;

    if (zygote_program) {
        /* Behind a wrapper, copies would lack whatever the wrapper does. */
        if (strcmp(zygote_program, (const char *)getauxval(AT_EXECFN)) != 0)
            _exit(1);
        start = zygote_main;
    } else if (find_marker(argc, argv) && is_qemu()) {
        /* Before the constructors, which start a thread. */
        confine();
        start = main_without_marker;
    }

    typeof(__libc_start_main) *real = dlsym(RTLD_NEXT, "__libc_start_main");
    return real(start, argc, argv, init, fini, loader_fini, stack_end);
}
