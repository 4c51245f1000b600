/* CPython: notices the imports of `random` and `numpy.random` with an audit hook, and covers their global generators. */
#include "python.h"

#include <stdlib.h>
#include <string.h>

__asm__(".section .rodata\n"
        "numpy_script: .incbin \"reseed/numpy_random.py\"\n"
        ".byte 0\n"
        ".previous");
extern const char numpy_script[] __attribute__((visibility("hidden")));

static void cover_numpy(Object module) {
    Object counter = PyMemoryView_FromMemory(generation, sizeof *generation, PyBUF_READ);
    Object names = Py_BuildValue("{sssOsN}", "__name__", "forkypig", "module", module, "counter", counter);
    if (names) Py_DecRef(PyRun_StringFlags(numpy_script, Py_file_input, names, names, NULL));
    Py_DecRef(names);
}

static struct {
    const char *name;
    void (*cover)(Object);
    bool is_imported;
} modules[] = {{"random", cover_random, false}, {"numpy.random", cover_numpy, false}};

/* The event comes before the import. So this imports the module, and the program finds it ready. */
static int audit(const char *event, Object arguments, void *unused) {
    (void)unused;
    if (strcmp(event, "import")) return 0;
    Object first = PyTuple_GetItem(arguments, 0);
    const char *name = first ? PyUnicode_AsUTF8(first) : NULL;

    for (size_t n = 0; name && n < COUNT(modules); n++) {
        if (strcmp(name, modules[n].name) || __atomic_exchange_n(&modules[n].is_imported, true, __ATOMIC_RELAXED)) continue;
        Object module = PyImport_ImportModule(name);
        /* The program's import fails with the same error. */
        if (!module) return -1;
        modules[n].cover(module);
        Py_DecRef(module);
    }

    /* An error means that the module is not the one we know. KeyboardInterrupt belongs to the program. */
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return -1;
    PyErr_Clear();
    return 0;
}

/* Matches `-Xdev`, and the second word of `-X dev`. */
static bool is_dev_mode(const char *argument) {
    const char *x = argument[0] == '-' ? strchr(argument, 'X') : NULL;
    const char *value = x ? x + 1 : argument;
    return !strncmp(value, "dev", 3) && (!value[3] || value[3] == '=');
}

static bool is_known(const char *version) {
    static const char known[][6] = {"3.8.", "3.9.", "3.10.", "3.11.", "3.12.", "3.13.", "3.14.", "3.15."};
    for (size_t n = 0; n < COUNT(known); n++)
        if (!strncmp(version, known[n], strlen(known[n]))) return true;
    return false;
}

void start_python(void) {
    if (!PySys_AddAuditHook || !Py_GetVersion || !program_is("python") || !is_known(Py_GetVersion())) return;

    /* If Python changes its allocator after this point, it frees the hook with the wrong one at its exit, and aborts. */
    if (getenv("PYTHONMALLOC") || getenv("PYTHONDEVMODE") || any_argument(is_dev_mode)) return;
    PySys_AddAuditHook(audit, NULL);
}
