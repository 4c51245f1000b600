/* OpenSSL 1.1.1 and later. Before each draw its generator asks for the process id, and reseeds if that has changed. So
 * after a fork of the VM, the generator gets another id. All other callers get the true one.
 *
 * A shared library of OpenSSL is recognized by its name. But OpenSSL may also be linked into Node, a wheel or any other
 * file, whose other code needs the true id. There, the generator is the function that passes the name of the
 * generator's source file to OpenSSL's error reports. */
#include "library.h"

#include <dlfcn.h>
#include <link.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#pragma weak _dl_find_object

/* True process ids have at most this many bits. */
enum { PID_BITS = 22 };
/* The generator's functions are much shorter. */
enum { MAX_FUNCTION_BYTES = 16384 };

/* A program or library in memory. */
typedef struct {
    const char *path;
    uintptr_t base;
    const Elf64_Phdr *segments;
    size_t count;
} Module;

/* Also matches the names that Python's wheels give it, such as libcrypto-1a2b.so.3. */
static bool is_libcrypto(const char *path) {
    const char *slash = strrchr(path, '/'), *name = slash ? slash + 1 : path, *version = strstr(name, ".so.");
    if (!version || (strncmp(name, "libcrypto.", 10) && strncmp(name, "libcrypto-", 10))) return false;
    return !strcmp(version, ".so.1.1") || !strcmp(version, ".so.3") || !strcmp(version, ".so.4");
}

/* Returns the number of readable bytes of `module` at `address`. */
static size_t bytes_at(Module module, uintptr_t address) {
    for (const Elf64_Phdr *segment = module.segments; segment < module.segments + module.count; segment++) {
        uintptr_t offset = address - module.base - segment->p_vaddr;
        if (segment->p_type == PT_LOAD && segment->p_flags & PF_R && offset < segment->p_filesz)
            return segment->p_filesz - offset;
    }
    return 0;
}

static bool is_name_of_source(Module module, uintptr_t address) {
    static const char endings[][32] = {"implementations/rands/drbg.c", "crypto/rand/drbg_lib.c"};
    size_t limit = bytes_at(module, address), length = limit ? strnlen((const char *)address, limit) : 0;
    for (size_t n = 0; n < COUNT(endings); n++) {
        size_t size = strlen(endings[n]);
        if (length >= size && !memcmp((const char *)address + length - size, endings[n], size)) return true;
    }
    return false;
}

/* Whether the code from `start` to `end` loads the address of that name into a register. */
static bool names_source(Module module, const uint8_t *start, const uint8_t *end) {
    for (const uint8_t *code = start + 2; code + 4 <= end; code++) {
        int32_t operand;
        memcpy(&operand, code, sizeof operand);
        bool is_relative_lea = code[-2] == 0x8d && (code[-1] & 0xc7) == 0x05;
        bool is_absolute_mov = !module.base && (code[-1] & 0xf8) == 0xb8;
        if (is_relative_lea && is_name_of_source(module, (uintptr_t)code + 4 + operand)) return true;
        if (is_absolute_mov && is_name_of_source(module, (uint32_t)operand)) return true;
    }
    return false;
}

/* The segment PT_GNU_EH_FRAME, in the form that all linkers write: the sorted beginnings of the module's functions. */
typedef struct {
    uint8_t version_and_encodings[4];
    int32_t frames;
    uint32_t count;
    struct {
        int32_t start, frame;
    } functions[];
} FunctionTable;

static bool is_in_generator(Module module, const uint8_t *code) {
    if (module.path && is_libcrypto(module.path)) return true;

    const FunctionTable *table = NULL;
    for (size_t n = 0; n < module.count; n++)
        if (module.segments[n].p_type == PT_GNU_EH_FRAME) table = (void *)(module.base + module.segments[n].p_vaddr);
    if (bytes_at(module, (uintptr_t)table) < sizeof *table || memcmp(table, "\x01\x1b\x03\x3b", 4)) return false;

    /* Finds the first function that begins after `code`. */
    const uint8_t *origin = (const uint8_t *)table;
    uint32_t low = 0, high = table->count;
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        if (origin + table->functions[middle].start <= code) low = middle + 1;
        else high = middle;
    }
    if (low == 0 || low == table->count) return false;

    const uint8_t *start = origin + table->functions[low - 1].start, *end = origin + table->functions[low].start;
    size_t size = end - start;
    return size <= MAX_FUNCTION_BYTES && size <= bytes_at(module, (uintptr_t)start) && names_source(module, start, end);
}

/* Ends the iteration at the module with the caller: with 1 if that is the generator, or else with -1. */
static int inspect(struct dl_phdr_info *info, size_t size, void *caller) {
    (void)size;
    Module module = {info->dlpi_name, info->dlpi_addr, info->dlpi_phdr, info->dlpi_phnum};
    if (!bytes_at(module, (uintptr_t)caller)) return 0;
    return is_in_generator(module, caller) ? 1 : -1;
}

static bool look_up(void *caller) {
    if (!_dl_find_object) return dl_iterate_phdr(inspect, caller) == 1;

    /* Since glibc 2.35. It takes no lock, which the child of a fork(2) could find taken for ever. */
    struct dl_find_object found;
    if (_dl_find_object(caller, &found)) return false;
    const Elf64_Ehdr *header = found.dlfo_map_start;
    if (memcmp(header->e_ident, ELFMAG, SELFMAG) || header->e_phoff + header->e_phnum * sizeof(Elf64_Phdr) > 4096) return false;
    const struct link_map *map = found.dlfo_link_map;
    Module module = {map->l_name, map->l_addr, found.dlfo_map_start + header->e_phoff, header->e_phnum};
    return is_in_generator(module, caller);
}

/* Each answer is kept, in the lowest bit below the caller's address. */
static bool is_generator(void *caller) {
    static uintptr_t answers[61];
    uintptr_t key = (uintptr_t)caller << 1;
    uintptr_t *slot = &answers[(uintptr_t)caller % COUNT(answers)];
    uintptr_t answer = __atomic_load_n(slot, __ATOMIC_RELAXED);
    if ((answer & ~1ul) != key) {
        answer = key | look_up(caller);
        __atomic_store_n(slot, answer, __ATOMIC_RELAXED);
    }
    return answer & 1;
}

EXPORT pid_t getpid(void) {
    pid_t pid = next_getpid ? next_getpid() : syscall(SYS_getpid);
    uint32_t forks = generation ? *generation - first_generation : 0;
    if (!forks || !is_generator(__builtin_return_address(0))) return pid;
    return pid ^ (forks << PID_BITS | forks >> (32 - PID_BITS));
}
