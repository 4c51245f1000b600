/* The functions of request.c. */
#pragma once
#include <pthread.h>
#include <stdint.h>
#include <sys/types.h>

#include "zygote_protocol.h"

#pragma GCC visibility push(hidden)

/* The descriptors of a request. After OUTPUT come those for QEMU, and then the control group with HAS_CGROUP. */
enum { REPLY, OUTPUT };

struct process_request {
    int files[MAX_DESCRIPTORS], file_count;
    /* Set by `take_strings`. */
    char **arguments;
    ssize_t length;
    /* `strings` has the arguments and then the environment, each with a null byte at its end. */
    struct { uint32_t flags, argument_count, variable_count; char strings[MAX_STRING_BYTES]; } message;
};

/* Returns room for requests, or NULL if this process cannot be copied. It must have one thread, and see /proc. */
struct process_request *new_request(void);

/* Waits for a request. Returns whether a complete one has arrived. */
int receive_request(int agent, struct process_request *request);

/* Sends a process id, or a negative error number. Returns whether the agent still listens. */
int reply(const struct process_request *request, int32_t word);

void close_files(struct process_request *request);

/* Sets the arguments and the environment, also those that /proc shows. The agent recognizes its processes by them. */
int take_strings(struct process_request *request);

/* Sets only what /proc shows. The strings must be in anonymous memory. */
int show_strings(const char *arguments, const char *variables, const char *end);

/* Returns glibc's copy of a thread's id, which a copy of the process must correct. Valid after `new_request`. */
pid_t *cached_tid(pthread_t thread);

/* Returns the word that the kernel must clear when a thread ends, for pthread_join(3). Before glibc 2.43, that is the cached
 * id. Valid after `new_request`. */
int *join_word(pthread_t thread);

#pragma GCC visibility pop
