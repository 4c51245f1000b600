/* CPython: notices the imports of `random` and `numpy.random` with an audit hook, and covers their global generators. */
#include "python.h"

#include <stdlib.h>
#include <string.h>

#define EMBED(symbol, path)                                                       \
    __asm__(".section .rodata\n" #symbol ": .incbin \"" path "\"\n.byte 0\n.previous"); \
    extern const char symbol[] __attribute__((visibility("hidden")))
EMBED(numpy_script, "reseed/numpy_random.py");
EMBED(after_import_script, "reseed/after_import.py");

/* Since 3.15, the event comes after Python has decided to load the module. An import in the hook would load it twice. */
static bool is_event_late;

/* Takes the reference to `names`, which is null after an error. */
static void run(const char *script, Object names) {
    if (names) Py_DecRef(PyRun_StringFlags(script, Py_file_input, names, names, NULL));
    Py_DecRef(names);
}

/* An error means that a module is not the one we know. But KeyboardInterrupt belongs to the program. */
static bool forget_error(void) {
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return false;
    PyErr_Clear();
    return true;
}

static Object cover_random(Object self, Object module) {
    (void)self;
    wrap_random(module);
    return forget_error() ? Py_BuildValue("") : NULL;
}

static Object cover_numpy(Object self, Object module) {
    (void)self;
    Object counter = PyMemoryView_FromMemory(generation, sizeof *generation, PyBUF_READ);
    run(numpy_script, Py_BuildValue("{sssOsN}", "__name__", "forkypig", "module", module, "counter", counter));
    return forget_error() ? Py_BuildValue("") : NULL;
}

/* Each has the name of the module that it covers. */
static Method covers[] = {{"random", cover_random, METH_O, NULL}, {"numpy.random", cover_numpy, METH_O, NULL}};
static bool is_covered[COUNT(covers)];

/* Returns false with the error of the module's import, which the program's own import would have, too. */
static bool cover_at_import(Method *cover) {
    if (is_event_late) {
        Object function = PyCFunction_NewEx(cover, NULL, NULL);
        run(after_import_script, Py_BuildValue("{sssssN}", "__name__", "forkypig", "name", cover->name, "cover", function));
        return forget_error();
    }

    /* The program then finds the module ready. */
    Object module = PyImport_ImportModule(cover->name);
    Object result = module ? ((Function)cover->function)(NULL, module) : NULL;
    Py_DecRef(module);
    Py_DecRef(result);
    return result;
}

static int audit(const char *event, Object arguments, void *unused) {
    (void)unused;
    if (strcmp(event, "import")) return 0;
    Object first = PyTuple_GetItem(arguments, 0);
    const char *name = first ? PyUnicode_AsUTF8(first) : NULL;

    for (size_t n = 0; name && n < COUNT(covers); n++) {
        if (strcmp(name, covers[n].name) || __atomic_exchange_n(&is_covered[n], true, __ATOMIC_RELAXED)) continue;
        if (!cover_at_import(&covers[n])) {
            /* The program may install the module, and try again. */
            __atomic_store_n(&is_covered[n], false, __ATOMIC_RELAXED);
            return -1;
        }
    }
    return forget_error() ? 0 : -1;
}

/* Matches `-Xdev`, and the second word of `-X dev`. */
static bool is_dev_mode(const char *previous, const char *argument) {
    const char *x = argument[0] == '-' ? strchr(argument, 'X') : NULL;
    bool follows_x = previous[0] == '-' && previous[strlen(previous) - 1] == 'X';
    const char *value = x ? x + 1 : follows_x ? argument : "";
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
    if (getenv("PYTHONMALLOC") || getenv("PYTHONDEVMODE") || any_option(is_dev_mode, false)) return;
    is_event_late = !strncmp(Py_GetVersion(), "3.15.", 5);
    PySys_AddAuditHook(audit, NULL);
}
