/* Keeps the library's presence from disturbing the programs that a loader starts. */
#include "library.h"

#include <link.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Whether an entry of LD_PRELOAD is this library, and the library is not at that path. */
static bool is_missing_library(const char *entry) {
    for (size_t n = 0; n < COUNT(state_directories); n++) {
        size_t length = strlen(state_directories[n]);
        if (strncmp(entry, state_directories[n], length) || strcmp(entry + length, "/reseed/${PLATFORM}/reseed.so")) continue;

        char counter[64];
        return access(strcat(strcpy(counter, state_directories[n]), "/reseed/generation"), F_OK);
    }
    return false;
}

/* The guest agent puts the library last. */
static void forget_missing_library(void) {
    const char *list = getenv("LD_PRELOAD");
    if (!list) return;
    const char *colon = strrchr(list, ':'), *entry = colon ? colon + 1 : list;
    if (!is_missing_library(entry)) return;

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
