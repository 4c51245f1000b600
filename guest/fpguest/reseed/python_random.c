/* The global generator of Python's `random`. The wrappers are in C, because a draw takes less time than a call of a
 * Python function. */
#include "python.h"

#include <stdio.h>
#include <unistd.h>

/* All other functions of the module draw through the first two. */
enum { RANDOM, GETRANDBITS, GAUSS, GETSTATE, SEED, SETSTATE, METHODS };

/* The generator and its original bound methods. They are never released. */
static Object generator, originals[METHODS];
static Function real_random, real_getrandbits;
static uint32_t seen;
/* The process that has chosen a seed. os.fork() drops that seed in the child. */
static pid_t seeded_in;

/* Reseeds after a fork. Returns false with an exception, such as KeyboardInterrupt. */
static bool renew(Object self) {
    uint32_t now = *generation;
    if (now == seen || self != generator) return true;

    if (seeded_in != getpid()) {
        Object result = PyObject_CallObject(originals[SEED], NULL);
        if (!result) return false;
        Py_DecRef(result);
    }
    seen = now;
    return true;
}

static Object draw(Object self, Object none) { return renew(self) ? real_random(self, none) : NULL; }

static Object draw_bits(Object self, Object count) { return renew(self) ? real_getrandbits(self, count) : NULL; }

/* Every second call returns a value that the previous one has drawn. */
static Object gauss(Object self, Object arguments, Object keywords) {
    return renew(self) ? PyObject_Call(originals[GAUSS], arguments, keywords) : NULL;
}

/* The state must be the one from which the next value is drawn. */
static Object get_state(Object self, Object arguments, Object keywords) {
    return renew(self) ? PyObject_Call(originals[GETSTATE], arguments, keywords) : NULL;
}

static Object seed(Object self, Object arguments, Object keywords) {
    (void)self;
    Object value = keywords ? PyDict_GetItemString(keywords, "a") : NULL;
    if (PyTuple_Size(arguments)) value = PyTuple_GetItem(arguments, 0);

    Object result = PyObject_Call(originals[SEED], arguments, keywords);
    if (result) seeded_in = value && value != &_Py_NoneStruct ? getpid() : 0;
    return result;
}

static Object set_state(Object self, Object arguments, Object keywords) {
    (void)self;
    Object result = PyObject_Call(originals[SETSTATE], arguments, keywords);
    if (result) seeded_in = getpid();
    return result;
}

/* Each `doc` begins as the signature, to which `document` adds the original's text. */
static Method methods[METHODS] = {
    [RANDOM] = {"random", draw, METH_NOARGS, "($self, /)"},
    [GETRANDBITS] = {"getrandbits", draw_bits, METH_O, "($self, k, /)"},
    [GAUSS] = {"gauss", gauss, METH_VARARGS_KEYWORDS, "($self, /, mu=0.0, sigma=1.0)"},
    [GETSTATE] = {"getstate", get_state, METH_VARARGS_KEYWORDS, "($self, /)"},
    [SEED] = {"seed", seed, METH_VARARGS_KEYWORDS, "($self, /, a=None, version=2)"},
    [SETSTATE] = {"setstate", set_state, METH_VARARGS_KEYWORDS, "($self, /, state)"},
};

static bool document(Method *method, Object original) {
    Object doc = PyObject_GetAttrString(original, "__doc__");
    const char *text = !doc ? NULL : doc == &_Py_NoneStruct ? "" : PyUnicode_AsUTF8(doc);
    char *all;
    bool is_done = text && asprintf(&all, "%s%s\n--\n\n%s", method->name, method->doc, text) >= 0;
    if (is_done) method->doc = all;
    Py_DecRef(doc);
    return is_done;
}

bool set(Object owner, const char *name, Object value) {
    bool is_set = value && !PyObject_SetAttrString(owner, name, value);
    Py_DecRef(value);
    return is_set;
}

/* Returns false if the module is not the one we know. */
static bool find_originals(Object module) {
    for (int n = 0; n < METHODS; n++) {
        originals[n] = PyObject_GetAttrString(module, methods[n].name);
        if (!originals[n] || (n <= GETRANDBITS && PyCFunction_GetFlags(originals[n]) != methods[n].flags)) return false;
    }

    Object self = PyCFunction_GetSelf(originals[RANDOM]);
    if (self != PyCFunction_GetSelf(originals[GETRANDBITS])) return false;
    generator = self;
    real_random = PyCFunction_GetFunction(originals[RANDOM]);
    real_getrandbits = PyCFunction_GetFunction(originals[GETRANDBITS]);
    return generator;
}

void wrap_random(Object module) {
    /* The wrappers can serve only one generator, so a second import of the module is left alone. */
    if (generator || !find_originals(module)) return;
    /* The VM may have been forked during the import, after the module had seeded itself. */
    seen = first_generation;
    Object type = PyObject_Type(generator);
    Object base = PyObject_GetAttrString(type, "__base__");

    /* Backwards, so that after an error nothing reseeds unless seeds are noticed. */
    for (int n = METHODS - 1; base && n >= 0; n--) {
        Method *method = &methods[n];
        if (!document(method, originals[n])) break;

        /* The draws belong on the class. On the instance, they would hide mock.patch("random.Random.random"). */
        bool is_set = n <= GETRANDBITS ? set(type, method->name, PyDescr_NewMethod(base, method))
                                       : set(generator, method->name, PyCFunction_NewEx(method, generator, NULL));
        if (!is_set || !set(module, method->name, PyObject_GetAttrString(generator, method->name))) break;
    }
    Py_DecRef(base);
    Py_DecRef(type);
}
