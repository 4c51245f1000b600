/* Preloaded into QEMU: compiles allowed_calls.h to a seccomp filter, and logs the calls that it refuses.
 *
 * A refused call fails like one that the kernel lacks, because libraries are prepared for that. */
#define _GNU_SOURCE
#include <asm/prctl.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/kvm.h>
#include <linux/seccomp.h>
#include <linux/userfaultfd.h>
#include <linux/vfio.h>
#include <netinet/in.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <ucontext.h>
#include <unistd.h>

#include "confinement_protocol.h"
#include "library.h"

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define MAX_INSTRUCTIONS 1024
/* How many different refused calls are logged. */
#define MAX_LOGGED 32
#define IOCTL_PREFIX "ioctl:"

#define ALLOWED SECCOMP_RET_ALLOW
/* Fails without a line in the log. */
#define DECLINED (SECCOMP_RET_ERRNO | ENOSYS)
#define REFUSED SECCOMP_RET_TRAP
/* Stands for the process id among the values of a rule. */
#define OWN_PROCESS 0xffffffffu

/* Matches if the lower half of an argument, after masking, is among the values. Without values, it always matches. */
struct rule { uint32_t action, call, argument, mask, value_count; const uint32_t *values; };

#define RULE(action, call, argument, mask, ...) \
    {action, SYS_##call, argument, mask, COUNT(((uint32_t[]){__VA_ARGS__})), (const uint32_t[]){__VA_ARGS__}}
#define ALLOW_IF(call, argument, ...) RULE(ALLOWED, call, argument, ~0u, __VA_ARGS__)
#define ALLOW(name) {.action = ALLOWED, .call = SYS_##name}
#define DECLINE(name) {.action = DECLINED, .call = SYS_##name}

#include "allowed_calls.h"

/* By number. */
static const char NAMES[][32] = {
#include "system_call_names.h"
};

/* `length` exceeds the room if instructions were lost. */
struct filter { struct sock_filter instructions[MAX_INSTRUCTIONS]; size_t length; };

static void emit(struct filter *filter, uint16_t code, uint32_t operand, uint8_t if_equal, uint8_t otherwise)
{
    if (filter->length < MAX_INSTRUCTIONS)
        filter->instructions[filter->length] = (struct sock_filter){code, if_equal, otherwise, operand};
    filter->length++;
}

static void load(struct filter *filter, size_t offset)
{
    emit(filter, BPF_LD | BPF_W | BPF_ABS, offset, 0, 0);
}

/* Skips `if_equal` instructions if the loaded word is `value`, and else `otherwise` instructions. */
static void compare(struct filter *filter, uint32_t value, uint8_t if_equal, uint8_t otherwise)
{
    emit(filter, BPF_JMP | BPF_JEQ | BPF_K, value, if_equal, otherwise);
}

static void decide(struct filter *filter, uint32_t action)
{
    emit(filter, BPF_RET | BPF_K, action, 0, 0);
}

/* The call's number is loaded before and after the instructions of a rule. */
static void add_rule(struct filter *filter, const struct rule *rule)
{
    uint32_t count = rule->value_count;
    if (!count) {
        compare(filter, rule->call, 0, 1);
        decide(filter, rule->action);
        return;
    }

    compare(filter, rule->call, 0, count + 4);
    load(filter, offsetof(struct seccomp_data, args) + rule->argument * sizeof(uint64_t));
    emit(filter, BPF_ALU | BPF_AND | BPF_K, rule->mask, 0, 0);
    for (uint32_t i = 0; i < count; i++) {
        uint32_t value = rule->values[i] == OWN_PROCESS ? (uint32_t)getpid() : rule->values[i];
        compare(filter, value, count - 1 - i, i == count - 1);
    }
    decide(filter, rule->action);
    load(filter, offsetof(struct seccomp_data, nr));
}

/* Returns the number that `text` is, or the number of the call with this name. -1 if it is neither. */
static long number_of(const char *text)
{
    char *end;
    unsigned long number = strtoul(text, &end, 0);
    if (end != text && !*end && number < UINT32_MAX)
        return number;

    for (size_t call = 0; call < COUNT(NAMES); call++)
        if (*text && strcmp(NAMES[call], text) == 0)
            return call;
    return -1;
}

/* Allows the calls that the administrator has named: each is a name, a number, or "ioctl:" and a number. */
static int add_more(struct filter *filter, const char *more)
{
    char word[64];
    for (int length; sscanf(more, "%63s%n", word, &length) == 1; more += length) {
        int is_ioctl = strncmp(word, IOCTL_PREFIX, strlen(IOCTL_PREFIX)) == 0;
        long number = number_of(is_ioctl ? word + strlen(IOCTL_PREFIX) : word);
        if (number < 0) {
            fprintf(stderr, "--qemu-allow-calls: %s is no system call\n", word);
            return 0;
        }

        uint32_t request = number;
        struct rule ioctl_rule = {ALLOWED, SYS_ioctl, 1, ~0u, 1, &request};
        struct rule call_rule = {.action = ALLOWED, .call = number};
        add_rule(filter, is_ioctl ? &ioctl_rule : &call_rule);
    }
    return 1;
}

/* Returns false if this refusal was logged before, or if too many were. */
static int is_first(uint64_t refusal)
{
    static _Atomic uint64_t logged[MAX_LOGGED];
    for (size_t i = 0; i < MAX_LOGGED; i++) {
        uint64_t found = 0;
        if (atomic_compare_exchange_strong(&logged[i], &found, refusal))
            return 1;
        if (found == refusal)
            return 0;
    }
    return 0;
}

static void log_refusal(uint32_t call, uint32_t request)
{
    char line[128];
    int length;
    if (call == SYS_ioctl)
        length = snprintf(line, sizeof line, "%s" IOCTL_PREFIX "%#x\n", REFUSAL_PREFIX, request);
    else if (call < COUNT(NAMES) && NAMES[call][0])
        length = snprintf(line, sizeof line, "%s%s\n", REFUSAL_PREFIX, NAMES[call]);
    else
        length = snprintf(line, sizeof line, "%s%u\n", REFUSAL_PREFIX, call);

    syscall(SYS_write, STDERR_FILENO, line, length);
}

static void handle_refusal(int signal, siginfo_t *about, void *context)
{
    (void)signal;
    int saved_errno = errno;
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    uint32_t call = about->si_syscall, request = call == SYS_ioctl ? registers[REG_RSI] : 0;

    if (is_first((uint64_t)request << 32 | (call + 1)))
        log_refusal(call, request);

    registers[REG_RAX] = -ENOSYS;
    errno = saved_errno;
}

/* QEMU blocks nearly all signals in its threads. The kernel would end the process for a blocked SIGSYS. */
int pthread_sigmask(int how, const sigset_t *signals, sigset_t *before)
{
    static typeof(pthread_sigmask) *_Atomic real;
    if (!real)
        real = dlsym(RTLD_NEXT, "pthread_sigmask");
    if (!signals || how == SIG_UNBLOCK)
        return real(how, signals, before);

    sigset_t others = *signals;
    sigdelset(&others, SIGSYS);
    return real(how, &others, before);
}

int restrict_system_calls(const char *more, int allows_copies)
{
    struct filter filter;
    filter.length = 0;
    load(&filter, offsetof(struct seccomp_data, arch));
    compare(&filter, AUDIT_ARCH_X86_64, 1, 0);
    decide(&filter, SECCOMP_RET_KILL_PROCESS);
    load(&filter, offsetof(struct seccomp_data, nr));

    int is_valid = add_more(&filter, more);
    for (size_t i = 0; allows_copies && i < COUNT(COPY_RULES); i++)
        add_rule(&filter, &COPY_RULES[i]);
    if (allows_copies && getenv(HAND_OVER_VARIABLE))
        add_rule(&filter, &HAND_OVER_RULE);
    for (size_t i = 0; i < COUNT(RULES); i++)
        add_rule(&filter, &RULES[i]);
    decide(&filter, REFUSED);
    if (!is_valid || filter.length > MAX_INSTRUCTIONS) {
        errno = EINVAL;
        return 0;
    }

    struct sigaction handler = {.sa_sigaction = handle_refusal, .sa_flags = SA_SIGINFO};
    struct sock_fprog program = {filter.length, filter.instructions};
    return !sigaction(SIGSYS, &handler, NULL) && !prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) &&
           !syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_TSYNC, &program);
}
