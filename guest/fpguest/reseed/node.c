/* Node: makes it run node.cjs, and gives that the counter. openssl.c covers its other generators. */
#include "library.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Node-API's napi_module. */
typedef struct {
    int version;
    unsigned flags;
    const char *file;
    void *(*start)(void *env, void *exports);
    const char *name;
    void *reserved[5];
} Module;

OPTIONAL void napi_module_register(Module *);
OPTIONAL int napi_create_external_arraybuffer(void *, void *, size_t, void *, void *, void **);
/* Since Node 16.15. An older one could fail to parse node.cjs. */
OPTIONAL void node_api_symbol_for(void);
/* node::Start, which the other runtimes with Node-API lack. */
OPTIONAL void _ZN4node5StartEiPPc(void);

static void *share_counter(void *env, void *exports) {
    void *buffer;
    return napi_create_external_arraybuffer(env, (void *)generation, sizeof *generation, NULL, NULL, &buffer) ? exports : buffer;
}

/* Node takes a module that registers before its start for a built-in one, which also works with --no-addons. */
static Module counter_module = {.version = 1, .file = "", .start = share_counter, .name = "forkypig_reseed"};

/* Electron and programs that are packed with Node have other names, and their own rules for NODE_OPTIONS. */
static bool is_named_node(void) {
    char path[1024] = "";
    const char *name = readlink("/proc/self/exe", path, sizeof path - 1) > 0 ? strrchr(path, '/') : NULL;
    return name && !strncmp(name, "/node", 5);
}

/* Returns all of a file, followed by two zeros, or null. The caller frees it. */
static char *read_file(const char *path, size_t *size) {
    char *text = NULL;
    FILE *in = fopen(path, "re"), *out = in ? open_memstream(&text, size) : NULL;
    for (int byte; out && (byte = getc(in)) != EOF;) putc(byte, out);
    if (out) putc(0, out), fclose(out), --*size;
    if (in) fclose(in);
    return text;
}

/* Node would prefer our NODE_OPTIONS to that in a file of --env-file. */
static bool may_set_options(const char *path) {
    /* Older versions of glibc have no function `stat`. */
    struct stat status;
    if (syscall(SYS_stat, path, &status)) return false;

    /* Reading a pipe would take its content away. */
    size_t size;
    char *text = S_ISREG(status.st_mode) ? read_file(path, &size) : NULL;
    bool may_set = !text || memmem(text, size, "NODE_OPTIONS", 12);
    free(text);
    return may_set;
}

/* Whether a word is the option `name`, with or without a value. Node takes underscores for hyphens. */
static bool is_option(const char *word, const char *name) {
    if (strncmp(word, "--", 2)) return false;
    word += strncmp(word + 2, "experimental", 12) || !word[14] ? 2 : 15;
    for (; *name; name++, word++)
        if ((*word == '_' ? '-' : *word) != *name) return false;
    return strchr("= \"", *word);
}

/* With these options, a --require fails or never runs, or our NODE_OPTIONS could hide the program's own. */
static bool forbids_script(const char *word) {
    static const char names[][24] = {"permission", "permission-audit", "policy",         "config-file",           "default-config-file",
                                     "sea-config", "build-sea",        "build-snapshot", "build-snapshot-config", "snapshot-blob", "run"};
    for (size_t n = 0; n < COUNT(names); n++)
        if (is_option(word, names[n])) return true;
    return false;
}

static bool do_arguments_allow_script(const char *all, size_t size) {
    bool is_of_node = true;
    const char *previous = "";
    for (const char *word = all + strlen(all) + 1; word < all + size && strcmp(word, "--"); word += strlen(word) + 1) {
        /* Only Node knows which options take a value, so a word after any of them may be one. */
        bool may_be_value = previous[0] == '-' && !strchr(previous, '=');
        is_of_node &= word[0] == '-' || may_be_value;
        if (is_of_node && forbids_script(word)) return false;

        /* Node follows these two options even after the name of the script. */
        if (is_option(word, "env-file") || is_option(word, "env-file-if-exists")) {
            const char *equals = strchr(word, '=');
            if (may_set_options(equals ? equals + 1 : word + strlen(word) + 1)) return false;
        }
        previous = word;
    }
    return true;
}

void start_node(void) {
    if (!_ZN4node5StartEiPPc || !napi_module_register || !node_api_symbol_for || !is_named_node()) return;
    napi_module_register(&counter_module);

    const char *own = getenv("NODE_OPTIONS");
    if (own && strstr(own, "/reseed/node_modules/node.cjs")) return;
    for (const char *word = own; word && (word = strstr(word, "--")); word += 2)
        if (forbids_script(word)) return;

    /* musl passes no arguments to a constructor. */
    size_t size;
    char *arguments = read_file("/proc/self/cmdline", &size);
    bool is_allowed = arguments && do_arguments_allow_script(arguments, size);
    free(arguments);
    if (!is_allowed) return;

    /* node.cjs takes itself out of NODE_OPTIONS again. */
    char *all;
    if (asprintf(&all, "--require=%s/reseed/node_modules/node.cjs%s%s", home, own ? " " : "", own ? own : "") < 0) return;
    setenv("NODE_OPTIONS", all, 1);
    free(all);
}
