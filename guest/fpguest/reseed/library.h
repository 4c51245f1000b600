/* The library that makes the generators of a guest's programs reseed after a fork. The overview is in
 * ../src/agent/reseed/mod.rs.
 *
 * It is loaded into every dynamic program, whose C library may be musl or an old glibc. So it calls only functions that
 * all of those have, and declares all others as OPTIONAL. It prints nothing, and leaves a program alone if in doubt. */
#define _GNU_SOURCE
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define EXPORT __attribute__((visibility("default")))
/* A symbol that is null in programs that do not have it. */
#define OPTIONAL extern __attribute__((weak, visibility("default")))
#define COUNT(array) (sizeof(array) / sizeof *(array))

/* The counter that the guest agent raises in each fork. Null if reseeding is off. */
extern const volatile uint32_t *generation;
/* Its value when the program started. */
extern uint32_t first_generation;
/* The directory with the counter and the builds of this library. */
extern const char *home;

/* Whether the name of the program's file begins with `prefix`. */
bool program_is(const char *prefix);
/* Whether an option of the interpreter matches. Also true if its own options cannot be read. */
bool any_option(bool (*matches)(const char *previous, const char *argument), bool also_of_script);

void start_node(void);
void start_python(void);
