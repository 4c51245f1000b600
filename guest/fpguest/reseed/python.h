/* The part of CPython's C API that the library uses. It knows only the layouts of PyMethodDef and
 * struct _inittab, which are stable. */
#include "library.h"

typedef struct object *Object;
typedef Object (*Function)(Object, Object);
typedef struct {
    const char *name;
    void *function;
    int flags;
    const char *doc;
} Method;
typedef struct {
    const char *name;
    Object (*start)(void);
} BuiltinModule;
enum { METH_VARARGS_KEYWORDS = 3, METH_NOARGS = 4, METH_O = 8, PyBUF_READ = 0x100, Py_file_input = 257 };

OPTIONAL struct object _Py_NoneStruct;
OPTIONAL Object PyExc_Exception;
OPTIONAL BuiltinModule *PyImport_Inittab;
OPTIONAL const char *Py_GetVersion(void), *PyUnicode_AsUTF8(Object);
OPTIONAL void Py_DecRef(Object), PyErr_Clear(void);
OPTIONAL int PyErr_ExceptionMatches(Object);
OPTIONAL int PyCFunction_GetFlags(Object), PyObject_SetAttrString(Object, const char *, Object);
OPTIONAL ptrdiff_t PyTuple_Size(Object);
OPTIONAL Function PyCFunction_GetFunction(Object);
OPTIONAL Object PyErr_Occurred(void), PyImport_GetModuleDict(void), Py_BuildValue(const char *, ...);
OPTIONAL Object PyObject_GetAttrString(Object, const char *), PyObject_Type(Object);
OPTIONAL Object PyObject_Call(Object, Object, Object), PyObject_CallObject(Object, Object);
OPTIONAL Object PyDict_GetItemString(Object, const char *), PyTuple_GetItem(Object, ptrdiff_t);
OPTIONAL Object PyCFunction_NewEx(Method *, Object, Object), PyCFunction_GetSelf(Object), PyDescr_NewMethod(Object, Method *);
OPTIONAL Object PyMemoryView_FromMemory(const volatile void *, ptrdiff_t, int);
OPTIONAL Object PyRun_StringFlags(const char *, int, Object, Object, void *);

/* Sets an attribute. Takes the reference to `value`, which is null after an error. */
bool set(Object owner, const char *name, Object value);
/* Wraps the global generator of the module `random`. May leave an exception set. */
void wrap_random(Object module);
