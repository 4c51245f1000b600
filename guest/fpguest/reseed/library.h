/* The library that makes the generators of a guest's programs reseed after a fork. The overview is in
 * ../src/agent/reseed/mod.rs.
 *
 * It is loaded into every dynamic program, whose C library may be musl or an old glibc. So it calls only functions that
 * all of those have, and declares all others as OPTIONAL. It prints nothing, and leaves a program alone if in doubt. */
#define _GNU_SOURCE
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* An exported function replaces each function of its name, in all programs and in all their plug-ins. So only two
 * functions of the C library are exported, and both call the function that they hide. */
#define EXPORT __attribute__((visibility("default")))
/* A symbol that is null in programs that do not have it. */
#define OPTIONAL extern __attribute__((weak, visibility("default")))
#define COUNT(array) (sizeof(array) / sizeof *(array))

/* The counter that the guest agent raises in each fork. Null if reseeding is off. */
extern const volatile uint32_t *generation;
/* Its value when the program started. */
extern uint32_t first_generation;
/* The places where the guest agent may have its files, and the one in which the counter was found. */
static const char state_directories[][24] = {STATE_DIRECTORIES};
extern const char *home;

/* The functions that our exports hide. Null before our constructor has run, and in a glibc program without dlsym. */
extern int (*next_getpid)(void), (*next_chroot)(const char *);

void start_node(void);
void start_python(void);
