/*
 * A guest without Linux, for tests that need only a VM that runs or writes records. It boots in milliseconds and is
 * nearly idle. tests/build.rs compiles it into a 32-bit Multiboot kernel for QEMU's `microvm`.
 *
 * It prints the ready line and obeys the power button. With `fp.pulse` on its command line, it writes a record to
 * memory, disk and console, in this order, as `fptest pulse` does. src/record.rs and src/pages.rs define
 * the formats. The disk has no file system: it holds a copy of the pages in memory, from offset 0.
 */
typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

#define REGISTER(address) (*(volatile u32 *)(address))
#define BARRIER() __asm__ volatile("" ::: "memory")

enum { PAGE_SIZE = 4096, PAGE_RECORDS = 127, RING_PAGES = 568 };
enum { TICK_NS = 10000000, TICKS_PER_RECORD = 10 };

/* The Multiboot header, a flat code segment, the entry point, and an interrupt handler that only ends `hlt`. */
__asm__(".pushsection .text\n"
        ".balign 8\n"
        ".long 0x1badb002, 0, -0x1badb002, 0\n"
        "segments: .quad 0, 0x00cf9b000000ffff\n"
        "segment_table: .word 15; .long segments\n"
        ".globl _start\n"
        "_start: lgdt segment_table; ljmp $8, $1f\n"
        "1: mov $stack + 8192, %esp; push %ebx; call run\n"
        "on_interrupt: movl $0, 0xfee000b0; iret\n"
        ".lcomm stack, 8192\n"
        ".popsection");
void on_interrupt(void);

/* Maps all addresses to themselves. The agent captures a guest only once its kernel has turned on paging. */
static void start_paging(void) {
    static u32 directory[1024] __attribute__((aligned(PAGE_SIZE)));
    for (u32 index = 0; index < 1024; index++)
        directory[index] = index << 22 | 0x83; /* 4 MiB, writable, present */
    __asm__ volatile("mov %0, %%cr3\n"
                     "mov %%cr4, %%eax; or $0x10, %%eax; mov %%eax, %%cr4\n"
                     "mov %%cr0, %%eax; or $0x80000000, %%eax; mov %%eax, %%cr0"
                     : : "r"(directory) : "eax", "memory");
}

/* Console */

static void put(char character) {
    for (u8 status = 0; !(status & 0x20);)
        __asm__ volatile("inb %1, %0" : "=a"(status) : "d"((u16)0x3fd));
    __asm__ volatile("outb %0, %1" : : "a"(character), "d"((u16)0x3f8));
}

static void print(const char *text) {
    while (*text)
        put(*text++);
}

static void print_decimal(u32 number) {
    if (number >= 10)
        print_decimal(number / 10);
    put('0' + number % 10);
}

static void print_hex(u64 number, int digits) {
    put(' ');
    while (digits--)
        put("0123456789abcdef"[number >> 4 * digits & 15]);
}

/* Time and power */

#define APIC 0xfee00000
#define ACPI_EVENTS 0xfea00000
#define ACPI_SLEEP_CONTROL 0xfea00200
enum { TIMER_VECTOR = 32, POWER_BUTTON = 2, POWER_OFF = 5 << 2 | 1 << 5 };

static u64 ticks;

static void start_timer(void) {
    static u64 gates[256];
    u32 handler = (u32)on_interrupt;
    for (int vector = TIMER_VECTOR; vector < 256; vector++)
        gates[vector] = (u64)((handler & 0xffff0000) | 0x8e00) << 32 | 8 << 16 | (handler & 0xffff);
    struct __attribute__((packed)) { u16 limit; void *base; } table = {sizeof gates - 1, gates};
    __asm__ volatile("lidt %0" : : "m"(table) : "memory");
    REGISTER(APIC + 0x0f0) = 0x1ff;                  /* enabled */
    REGISTER(APIC + 0x350) = 1 << 16;                /* no interrupts from the legacy controller */
    REGISTER(APIC + 0x3e0) = 0xb;                    /* counts nanoseconds */
    REGISTER(APIC + 0x320) = 1 << 17 | TIMER_VECTOR; /* periodic */
    REGISTER(APIC + 0x380) = TICK_NS;
}

static void wait_tick(void) {
    __asm__ volatile("sti; hlt; cli" ::: "memory");
    ticks++;
    if (REGISTER(ACPI_EVENTS) & POWER_BUTTON)
        *(volatile u8 *)ACPI_SLEEP_CONTROL = POWER_OFF;
}

static u64 time_stamp_counter(void) {
    u64 value;
    __asm__ volatile("rdtsc" : "=A"(value));
    return value;
}

static void fail(const char *reason) {
    print(reason);
    __asm__ volatile("ud2");
}

/* Disk: virtio-blk on the legacy MMIO transport. Without the feature FLUSH, QEMU syncs every write. */

#define VIRTIO_SLOTS 0xfeb00000
enum { SLOTS = 24, SLOT_SIZE = 512, BLOCK_DEVICE = 2, QUEUE_SIZE = 4, NEXT = 1, DEVICE_WRITES = 2 };

static u32 disk;
static volatile struct {
    struct { u64 address; u32 length; u16 flags, next; } descriptors[QUEUE_SIZE];
    struct { u16 flags, index, ring[QUEUE_SIZE]; } available;
    struct { u16 flags, index; u64 ring[QUEUE_SIZE]; } used __attribute__((aligned(PAGE_SIZE)));
} queue;

static void open_disk(void) {
    /* QEMU fills the slots from the last one. The root disk is the first block device that it adds. */
    for (u32 slot = VIRTIO_SLOTS; slot < VIRTIO_SLOTS + SLOTS * SLOT_SIZE; slot += SLOT_SIZE)
        if (REGISTER(slot) == 0x74726976 && REGISTER(slot + 0x08) == BLOCK_DEVICE)
            disk = slot;
    if (!disk || REGISTER(disk + 0x04) != 1)
        fail("no legacy virtio disk\n");
    REGISTER(disk + 0x70) = 3; /* status: has a driver */
    REGISTER(disk + 0x20) = 0; /* features */
    REGISTER(disk + 0x28) = PAGE_SIZE;
    REGISTER(disk + 0x30) = 0; /* selects the queue */
    REGISTER(disk + 0x38) = QUEUE_SIZE;
    REGISTER(disk + 0x3c) = PAGE_SIZE;
    REGISTER(disk + 0x40) = (u32)&queue / PAGE_SIZE;
    REGISTER(disk + 0x70) = 7; /* status: the driver is ready */
}

static void describe(int index, volatile void *buffer, u32 length, u16 flags) {
    queue.descriptors[index].address = (u32)buffer;
    queue.descriptors[index].length = length;
    queue.descriptors[index].flags = flags;
    queue.descriptors[index].next = index + 1;
}

static void write_page(u32 index, void *page) {
    static volatile struct { u32 type, reserved; u64 sector; } request = {.type = 1};
    static volatile u8 status;
    request.sector = index * (PAGE_SIZE / 512);
    status = 0xff;
    describe(0, &request, sizeof request, NEXT);
    describe(1, page, PAGE_SIZE, NEXT);
    describe(2, &status, 1, DEVICE_WRITES);
    BARRIER();
    queue.available.index++;
    REGISTER(disk + 0x50) = 0; /* notifies the queue */
    while (queue.used.index != queue.available.index)
        wait_tick();
    if (status)
        fail("a write to the disk failed\n");
}

/* Records */

struct record { u64 n, run, stamp; u32 salt, crc; };

static struct page {
    char magic[16];
    u32 number, before;
    u64 run;
    struct record records[PAGE_RECORDS];
} ring[RING_PAGES] __attribute__((aligned(PAGE_SIZE)));

static u32 crc32(u32 crc, const void *bytes, u32 length) {
    crc = ~crc;
    for (const u8 *byte = bytes; length--; byte++) {
        crc ^= *byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0xedb88320 : 0);
    }
    return ~crc;
}

static void begin_page(struct page *page, u32 number, u32 before, u64 run) {
    for (int place = 0; place < PAGE_RECORDS; place++)
        page->records[place].n = 0;
    BARRIER();
    page->number = number;
    page->before = before;
    page->run = run;
    for (int index = 0; index < 16; index++)
        page->magic[index] = "FPPULSEMEMPAGE01"[index];
}

static void pulse(void) {
    u64 run = time_stamp_counter() | 1;
    u32 before = crc32(0, &run, sizeof run);
    open_disk();
    for (u32 n = 1;; n++) {
        u32 number = (n - 1) / PAGE_RECORDS, place = (n - 1) % PAGE_RECORDS;
        struct page *page = &ring[number % RING_PAGES];
        struct record record = {n, run, ticks * TICK_NS, time_stamp_counter(), 0};
        record.crc = crc32(crc32(0, &before, sizeof before), &record, sizeof record - sizeof record.crc);
        if (place == 0)
            begin_page(page, number, before, run);
        /* The number is stored last, because the guest may be captured between any two stores. */
        page->records[place] = (struct record){0, run, record.stamp, record.salt, record.crc};
        BARRIER();
        page->records[place].n = n;
        write_page(number % RING_PAGES, page);
        print("pulse ");
        print_decimal(n);
        print_hex(run, 16);
        print_hex(record.stamp, 16);
        print_hex(record.salt, 8);
        print_hex(record.crc, 8);
        put('\n');
        before = record.crc;
        for (int tick = 0; tick < TICKS_PER_RECORD; tick++)
            wait_tick();
    }
}

static int contains(const char *text, const char *word) {
    for (; *text; text++)
        for (int index = 0; text[index] == word[index]; index++)
            if (!word[index + 1])
                return 1;
    return 0;
}

struct multiboot_info { u32 flags, memory[2], boot_device; const char *command_line; };

void run(const struct multiboot_info *info) {
    start_paging();
    start_timer();
    print("forkypig-guest ready\n");
    if (contains(info->command_line, "fp.pulse"))
        pulse();
    for (;;)
        wait_tick();
}
