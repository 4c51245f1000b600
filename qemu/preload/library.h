/* The functions that the files of the preloaded library call in each other. QEMU does not see them. */
#pragma once
#include <stddef.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

typedef int main_function(int, char **, char **);

/* The flags with which glibc creates a thread. */
#define THREAD_FLAGS                                                                                  \
    (CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM | CLONE_SETTLS | \
     CLONE_PARENT_SETTID | CLONE_CHILD_CLEARTID)

/* confinement.c: takes everything from the process that its VM does not need. Ends the process if that fails. */
void confine(void);

/* descriptor_table.c */
void enlarge_descriptor_table(void);

/* descriptors.c, in a fork server: lets go of all that is writable, except `kept`. QEMU was started with the numbers up
 * to `last_inherited`. Returns an error number, as the next two do. */
int give_up_descriptors(int last_inherited, int kept);

/* descriptors.c, in a copy: `inherited` has its log and then its sockets. `ended` replaces all connections. */
int renew_descriptors(const int *inherited, int ended);

/* descriptors.c, in a copy: continues the connections of the sockets in this bit set with those that wait there. */
int take_connections(uint32_t listeners);

/* fork_server.c: must be called before the process is confined. Returns whether it can be copied. */
int prepare_for_copies(void);
int is_copyable(void);

/* fork_server.c: returns an error number in this process, and 0 in each copy that the server makes for `agent`. */
int start_fork_server(int agent, int last_inherited);

/* fork_server.c: lets QEMU continue in a copy. For `listeners`, see `take_connections`. Returns an error number. */
int is_waiting_to_thaw(void);
int thaw(uint32_t listeners);

/* guest_memory.c: keeps the guest's memory out of copies. Returns whether that worked. */
int hide_guest_memory(void);

/* guest_memory.c, in a fork server: makes the memory that of a new process. Returns an error number. */
int forget_guest_memory(void);

/* guest_memory.c: reads one request of the agent from a socket, and carries it out. */
void answer_request(int agent);

/* guest_memory.c: starts a thread that receives none of QEMU's signals. Returns an error number. */
int start_thread(void *(*run)(void *));

/* hand_over.c: opens the process's memory for the agent. Only possible before the process changes its user. Returns
 * whether that worked. */
int open_own_memory(void);

/* hand_over.c: a fork server closes the original's memory, and a copy opens its own. */
void close_own_memory(void);
int reopen_own_memory(void);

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
/* loans.c: QEMU may open a writable file again, and then gets a duplicate. These two keep that working when the file
 * behind a descriptor is replaced. Call them only while the process has one thread. `find_held` returns -1 for others. */
int find_held(int file);
void renew_held(int entry);

/* system_calls.c: allows only the calls that QEMU needs, and those in `more`. Returns whether that worked. */
int restrict_system_calls(const char *more, int allows_copies);

/* threads.c: keeps a list of the threads from now on. There must be only one. Returns whether that worked. */
int note_threads(void);

/* threads.c: stops all other threads until `release_threads`. Returns whether that worked. */
int park_threads(void);
void release_threads(void);

/* threads.c, in a copy: corrects the id of the only thread, and later starts the others. Returns an error number. */
void adopt_own_thread(void);
int restart_threads(void);

/* write_tracking.c */
void open_tracking(void);
void close_tracking(void);

/* write_tracking.c: returns the userfaultfd, or -1. */
int tracking_descriptor(void);

/* zygote.c: serves the agent, and runs `start` in each copy. */
_Noreturn void run_zygote(main_function *start);

#pragma GCC visibility pop
