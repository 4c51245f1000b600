/* CPython: covers the generators of `random`, `tempfile` and `numpy.random` when the program imports these modules.
 *
 * Our constructor runs before Python is initialized, and must not call it. So it only replaces the start function of a
 * built-in module that Python loads early. That function then wraps importlib's `_load_unlocked`, through which all
 * imports go. The wrapper is in C, so that it adds no frame to tracebacks. */
#include "python.h"

#include <string.h>

#define EMBED(symbol, path)                                                       \
    __asm__(".section .rodata\n" #symbol ": .incbin \"" path "\"\n.byte 0\n.previous"); \
    extern const char symbol[] __attribute__((visibility("hidden")))
EMBED(numpy_script, "reseed/numpy_random.py");
EMBED(tempfile_script, "reseed/temporary_names.py");

static Object (*start_marshal)(void);
/* The original function. It is never released. */
static Object load_unlocked;

static void run(const char *script, Object module) {
    Object counter = PyMemoryView_FromMemory(generation, sizeof *generation, PyBUF_READ);
    Object names = Py_BuildValue("{sssOsN}", "__name__", "forkypig", "module", module, "counter", counter);
    if (names) Py_DecRef(PyRun_StringFlags(script, Py_file_input, names, names, NULL));
    Py_DecRef(names);
}

static void cover(const char *name, Object module) {
    if (!strcmp(name, "random")) wrap_random(module);
    if (!strcmp(name, "tempfile")) run(tempfile_script, module);
    if (!strcmp(name, "numpy.random")) run(numpy_script, module);
}

static Object load_and_cover(Object self, Object arguments, Object keywords) {
    (void)self;
    Object module = PyObject_Call(load_unlocked, arguments, keywords);
    if (!module) return NULL;

    Object spec = PyTuple_GetItem(arguments, 0), name = spec ? PyObject_GetAttrString(spec, "name") : NULL;
    const char *text = name ? PyUnicode_AsUTF8(name) : NULL;
    if (text) cover(text, module);
    Py_DecRef(name);

    /* An error means that a module is not the one we know. But KeyboardInterrupt belongs to the program. */
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) {
        Py_DecRef(module);
        return NULL;
    }
    PyErr_Clear();
    return module;
}

/* Only the first interpreter of a process is covered. */
static Object start_marshal_and_wrap(void) {
    static Method method = {"_load_unlocked", load_and_cover, METH_VARARGS_KEYWORDS, NULL};
    Object importlib = load_unlocked ? NULL : PyDict_GetItemString(PyImport_GetModuleDict(), "_frozen_importlib");
    if (importlib) {
        load_unlocked = PyObject_GetAttrString(importlib, method.name);
        if (load_unlocked) set(importlib, method.name, PyCFunction_NewEx(&method, NULL, NULL));
        PyErr_Clear();
    }
    return start_marshal();
}

static bool is_known(const char *version) {
    static const char known[][6] = {"3.8.", "3.9.", "3.10.", "3.11.", "3.12.", "3.13.", "3.14.", "3.15."};
    for (size_t n = 0; n < COUNT(known); n++)
        if (!strncmp(version, known[n], strlen(known[n]))) return true;
    return false;
}

void start_python(void) {
    if (!&PyImport_Inittab || !Py_GetVersion || !is_known(Py_GetVersion())) return;

    for (BuiltinModule *module = PyImport_Inittab; module && module->name; module++) {
        if (strcmp(module->name, "marshal")) continue;
        start_marshal = module->start;
        module->start = start_marshal_and_wrap;
        return;
    }
}
