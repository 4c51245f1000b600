/* Keeps the library's presence from disturbing the programs that a loader starts. */
#include "library.h"

#include <link.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define ENTRY "/reseed/${PLATFORM}/reseed.so"

/* Takes the last entry out of LD_PRELOAD if it is this library, and the library is no longer at its path. */
static void forget_missing_library(void) {
    const char *list = getenv("LD_PRELOAD");
    if (!list) return;
    const char *colon = strrchr(list, ':'), *entry = colon ? colon + 1 : list;
    bool is_in_dev = !strcmp(entry, IN_DEV ENTRY);
    if ((!is_in_dev && strcmp(entry, IN_RUN ENTRY)) || !access(is_in_dev ? IN_DEV : IN_RUN, F_OK)) return;

    if (entry == list) {
        unsetenv("LD_PRELOAD");
        return;
    }
    char *others = strndup(list, entry - list - 1);
    if (others) setenv("LD_PRELOAD", others, 1);
    free(others);
}

/* In the new root, glibc would print an error about the missing library for each program. */
EXPORT int chroot(const char *path) {
    int result = next_chroot ? next_chroot(path) : syscall(SYS_chroot, path);
    if (!result) forget_missing_library();
    return result;
}

#ifndef FOR_MUSL
OPTIONAL void __asan_init(void);
#pragma weak _r_debug

static void do_nothing(void) {}

/* AddressSanitizer aborts if another library precedes its own, unless that one's name begins like the vDSO's. It checks
 * before any constructor runs. Only the resolver of an indirect function runs earlier, and musl has none of those. */
static void (*rename_for_sanitizer(void))(void) {
    if (__asan_init && &_r_debug)
        for (struct link_map *map = _r_debug.r_map; map; map = map->l_next)
            if (map->l_ld == _DYNAMIC) map->l_name = "linux-forkypig-reseed.so";
    return do_nothing;
}

static void resolved_at_load(void) __attribute__((ifunc("rename_for_sanitizer")));
__attribute__((used)) static void (*const reference)(void) = resolved_at_load;
#endif
