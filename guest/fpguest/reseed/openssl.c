/* OpenSSL as a shared library. Before each draw it asks for the process id, and reseeds if that has changed. So after a
 * fork of the VM it gets another id. All other callers get the true one. */
#include "library.h"

#include <dlfcn.h>
#include <link.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#pragma weak _dl_find_object
#pragma weak dladdr

/* True process ids have at most this many bits. */
enum { PID_BITS = 22 };

/* Knows the versions 1.1 and 3, also under the names that Python's wheels give them, such as libcrypto-1a2b.so.3. */
static bool is_openssl(const char *path) {
    const char *slash = strrchr(path, '/');
    const char *name = slash ? slash + 1 : path;
    if (strncmp(name, "libcrypto.", 10) && strncmp(name, "libcrypto-", 10)) return false;

    const char *version = strstr(name, ".so.");
    return version && (!strcmp(version, ".so.3") || !strcmp(version, ".so.1.1"));
}

static bool is_in_openssl(void *code) {
    /* Since glibc 2.35. It takes no lock. */
    if (_dl_find_object) {
        struct dl_find_object found;
        return !_dl_find_object(code, &found) && is_openssl(found.dlfo_link_map->l_name);
    }

    /* dladdr is slow, so each answer is kept, in the lowest bit below the caller's address. */
    static uintptr_t answers[61];
    uintptr_t key = (uintptr_t)code << 1;
    uintptr_t *slot = &answers[(uintptr_t)code % COUNT(answers)];
    uintptr_t answer = __atomic_load_n(slot, __ATOMIC_RELAXED);
    if ((answer & ~1ul) != key) {
        Dl_info found;
        answer = key | (dladdr && dladdr(code, &found) && found.dli_fname && is_openssl(found.dli_fname));
        __atomic_store_n(slot, answer, __ATOMIC_RELAXED);
    }
    return answer & 1;
}

EXPORT pid_t getpid(void) {
    pid_t pid = syscall(SYS_getpid);
    uint32_t forks = generation ? *generation - first_generation : 0;
    if (!forks || !is_in_openssl(__builtin_return_address(0))) return pid;
    return pid ^ (forks << PID_BITS | forks >> (32 - PID_BITS));
}
