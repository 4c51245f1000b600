// A plugin for the QEMU that emulates a host with KVM. It works around two bugs in the emulation of AMD's virtualization
// (target/i386/tcg/system/svm_helper.c).
//
// A guest gets an interrupt twice. When VMRUN injects one, QEMU delivers it but leaves its number in `exception_index`
// (up to 11.1 at least). If the emulation is interrupted before the next VM exit, QEMU delivers it again, even if the
// guest has disabled interrupts. With `-icount`, each timer interrupts the emulation. The guest can then spin forever on a
// lock that it holds itself. The delivery writes to the guest's stack, so a callback for the writes of VMRUN can reset
// the field.
//
// The host loses an interrupt. VMRUN and VM exits change `interrupt_request` without a lock, while QEMU's main thread may
// set a bit in it. The interrupt then waits in the APIC until another one arrives. If it came from the host's timer, and a
// guest spins, none ever does. So a thread makes the processors look at their APICs at short intervals.
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

// Version 3 of the plugin interface, from QEMU 9.1. Distributions do not package its header.
int qemu_plugin_version = 3;
enum { NO_REGISTERS = 0, WRITES = 2 };
struct block;
struct instruction;
void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t id, void (*callback)(uint64_t, struct block *));
size_t qemu_plugin_tb_n_insns(const struct block *);
struct instruction *qemu_plugin_tb_get_insn(const struct block *, size_t index);
size_t qemu_plugin_insn_data(const struct instruction *, void *bytes, size_t size);
void qemu_plugin_register_vcpu_mem_cb(struct instruction *, void (*callback)(unsigned, uint32_t, uint64_t, void *),
                                      int flags, int accesses, void *data);

// QEMU exports these functions for its modules.
char *qemu_get_cpu(int index);
extern const uint8_t cpu_loop_exit_noexc[];
void cpu_interrupt(void *cpu, int mask);
void bql_lock_impl(const char *file, int line);
void bql_unlock(void);
extern int use_icount;

enum { CPU_INTERRUPT_POLL = 0x10, POLL_INTERVAL_US = 10000 };

static int32_t exception_index_offset;

// Takes the field's offset from a function that begins with `cpu->exception_index = -1`: `movl $-1, OFFSET(%rdi)`.
static int find_exception_index(void) {
    for (const uint8_t *code = cpu_loop_exit_noexc; code < cpu_loop_exit_noexc + 24; code++) {
        if (memcmp(code, "\xc7\x87", 2) || memcmp(code + 6, "\xff\xff\xff\xff", 4)) continue;
        memcpy(&exception_index_offset, code + 2, sizeof exception_index_offset);
        return 1;
    }
    return 0;
}

static void on_write(unsigned cpu, uint32_t access, uint64_t address, void *data) {
    *(int32_t *)(qemu_get_cpu(cpu) + exception_index_offset) = -1;
}

static void *poll_apics(void *unused) {
    for (;;) {
        usleep(POLL_INTERVAL_US);
        bql_lock_impl(__FILE__, __LINE__);
        for (int index = 0; qemu_get_cpu(index); index++) cpu_interrupt(qemu_get_cpu(index), CPU_INTERRUPT_POLL);
        bql_unlock();
    }
    return NULL;
}

static void start_polling(void) {
    // With `-icount`, the timers run on the processor's own thread.
    if (use_icount) return;

    pthread_t thread;
    if (pthread_create(&thread, NULL, poll_apics, NULL)) {
        fputs("cannot start a thread\n", stderr);
        _exit(1);
    }
}

// VMRUN always ends its block.
static void on_translation(uint64_t id, struct block *block) {
    struct instruction *last = qemu_plugin_tb_get_insn(block, qemu_plugin_tb_n_insns(block) - 1);
    uint8_t bytes[3];
    if (qemu_plugin_insn_data(last, bytes, sizeof bytes) != sizeof bytes || memcmp(bytes, "\x0f\x01\xd8", 3)) return;

    static pthread_once_t first_vmrun = PTHREAD_ONCE_INIT;
    pthread_once(&first_vmrun, start_polling);
    qemu_plugin_register_vcpu_mem_cb(last, on_write, NO_REGISTERS, WRITES, NULL);
}

int qemu_plugin_install(uint64_t id, const void *info, int argc, char **argv) {
    if (!find_exception_index()) {
        fputs("this build of QEMU cannot emulate a host with KVM; use Debian's QEMU 10.0 for amd64\n", stderr);
        return 1;
    }
    qemu_plugin_register_vcpu_tb_trans_cb(id, on_translation);
    return 0;
}
