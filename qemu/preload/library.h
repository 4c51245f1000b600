/* The functions that the files of the preloaded library call in each other. QEMU does not see them. */
#pragma once
#include <stddef.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

typedef int main_function(int, char **, char **);

/* confinement.c: takes everything from the process that its VM does not need. Ends the process if that fails. */
void confine(void);

/* descriptor_table.c */
void enlarge_descriptor_table(void);

/* guest_memory.c: reads one request of the agent from a socket, and carries it out. */
void answer_request(int agent);

/* guest_memory.c: starts a thread that receives none of QEMU's signals. Returns an error number. */
int start_thread(void *(*run)(void *));

/* hand_over.c: opens the process's memory for the agent. Only possible before the process changes its user. Returns
 * whether that worked. */
int open_own_memory(void);

/* hand_over.c: returns the descriptor that a HAND_OVER request names, or -1. */
int offered_descriptor(uint32_t name);

/* huge_pages.c: called by QEMU's main thread whenever the guest continues under KVM. */
void note_guest_runs(void);

/* kvm_clocks.c: makes QEMU read this kvmclock until the guest runs. */
void freeze_clock(uint64_t nanoseconds);

/* kvm_first_run.c: called by the thread of a virtual processor before each of its runs. */
void prepare_first_run(int vcpu);

/* loans.c: replaces the lent files. `names` has a text for each of them. Returns an error number. */
int replace_loans(const char *names, size_t length, const int *files, size_t count);

/* system_calls.c: allows only the calls that QEMU needs, and those in `more`. Returns whether that worked. */
int restrict_system_calls(const char *more);

/* write_tracking.c */
void open_tracking(void);

/* write_tracking.c: returns the userfaultfd, or -1. */
int tracking_descriptor(void);

/* zygote.c: serves the agent, and runs `start` in each copy. */
_Noreturn void run_zygote(main_function *start);

#pragma GCC visibility pop
