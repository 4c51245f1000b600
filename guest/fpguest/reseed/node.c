/* Node: reseeds the OpenSSL that is linked into it, and makes it run node.cjs. */
#include "library.h"

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#pragma weak dladdr

/* OpenSSL's RAND_METHOD. */
typedef struct {
    int (*seed)(const void *, int);
    int (*bytes)(unsigned char *, int);
    void (*cleanup)(void);
    int (*add)(const void *, int, double);
    int (*pseudo_bytes)(unsigned char *, int);
    int (*status)(void);
} RandMethod;

OPTIONAL RandMethod *RAND_OpenSSL(void);
OPTIONAL int RAND_set_rand_method(const RandMethod *);
OPTIONAL unsigned long OpenSSL_version_num(void);
OPTIONAL int napi_create_external_arraybuffer(void *, void *, size_t, void *, void *, void **);
/* Since Node 16.15. An older one could fail to parse node.cjs. */
OPTIONAL void node_api_symbol_for(void);

static RandMethod method;
static uint32_t seen;

/* Draws from OpenSSL's own generator. The generators of all threads follow the primary one, which this reseeds. */
static int draw(unsigned char *out, int size) {
    uint32_t now = *generation;
    if (now != __atomic_load_n(&seen, __ATOMIC_ACQUIRE)) {
        unsigned char fresh[48];
        if (syscall(SYS_getrandom, fresh, sizeof fresh, 0) == sizeof fresh && method.seed(fresh, sizeof fresh))
            __atomic_store_n(&seen, now, __ATOMIC_RELEASE);
    }
    return RAND_OpenSSL()->bytes(out, size);
}

static void wrap_openssl(void) {
    if (!OpenSSL_version_num || !RAND_set_rand_method || !RAND_OpenSSL || !dladdr) return;
    unsigned long version = OpenSSL_version_num();
    if (version >> 28 != 3 && version >> 12 != 0x10101) return;

    /* openssl.c covers a shared library. */
    Dl_info found;
    if (!dladdr(RAND_OpenSSL, &found) || !found.dli_fname || strstr(found.dli_fname, "libcrypto")) return;

    method = *RAND_OpenSSL();
    method.bytes = method.pseudo_bytes = draw;
    seen = first_generation;
    RAND_set_rand_method(&method);
}

/* node.cjs loads this library as an addon, and gets the counter as an ArrayBuffer. */
EXPORT void *napi_register_module_v1(void *env, void *exports) {
    void *buffer;
    if (!generation || napi_create_external_arraybuffer(env, (void *)generation, sizeof *generation, NULL, NULL, &buffer))
        return exports;
    return buffer;
}

/* With these options, a --require fails or never runs, or our NODE_OPTIONS would hide the program's own. */
static bool forbids_script(const char *previous, const char *option) {
    static const char names[][24] = {"permission",  "permission-audit", "policy",     "env-file",       "env-file-if-exists",
                                     "config-file", "default-config-file", "sea-config", "build-sea",   "build-snapshot",
                                     "build-snapshot-config", "snapshot-blob", "run"};
    (void)previous;
    if (strncmp(option, "--", 2)) return false;

    /* Node takes underscores for hyphens. */
    char name[48] = "";
    for (size_t n = 0; n < sizeof name - 1 && !strchr("= \"", option[n + 2]); n++)
        name[n] = option[n + 2] == '_' ? '-' : option[n + 2];
    const char *plain = strncmp(name, "experimental-", 13) ? name : name + 13;

    for (size_t n = 0; n < COUNT(names); n++)
        if (!strcmp(plain, names[n])) return true;
    return false;
}

/* Node follows these options even after the name of the script. */
static bool is_env_file(const char *previous, const char *option) {
    return !strncmp(option, "--env-file", 10) && forbids_script(previous, option);
}

/* node.cjs takes itself out of NODE_OPTIONS again. Coverage reports leave it out, because it is in node_modules. */
static void require_script(void) {
    const char *own = getenv("NODE_OPTIONS");
    if (own && strstr(own, home)) return;
    for (const char *option = own; option && (option = strstr(option, "--")); option += 2)
        if (forbids_script("", option)) return;
    if (!node_api_symbol_for || any_option(forbids_script, false) || any_option(is_env_file, true)) return;

    char *all;
    if (asprintf(&all, "--require=%s/" BUILD "/node_modules/node.cjs%s%s", home, own ? " " : "", own ? own : "") < 0) return;
    setenv("NODE_OPTIONS", all, 1);
    free(all);
}

void start_node(void) {
    if (!napi_create_external_arraybuffer || !program_is("node")) return;
    wrap_openssl();
    require_script();
}
