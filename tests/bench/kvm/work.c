// The program that works in the guests of `deploy/bench.sh kvm`. Its files are in a tmpfs at /w.
//
//   work fill FILE MIB         writes pseudo-random pages to the file with this number, and prints the seconds it took
//   work check FILE MIB STEP   compares every STEPth page of that file with what `fill` wrote, and prints "ok"
//   work spin                  keeps the vCPU busy
//   work stop                  ends `work spin`
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_BYTES = 4096, PAGE_WORDS = PAGE_BYTES / 8, PAGES_PER_MIB = 256 };
static const char SPINNING[] = "/w/spinning";

static void fail(const char *what) {
    perror(what);
    exit(1);
}

// All pages differ and are incompressible, so that no product can store them in less space.
static void generate(uint64_t *page, uint64_t file, uint64_t number) {
    uint64_t state = (file << 32 | (number + 1)) * 0x9e3779b97f4a7c15;
    for (int word = 0; word < PAGE_WORDS; word++) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        page[word] = state;
    }
}

static int open_file(int file, int flags) {
    char path[32];
    snprintf(path, sizeof path, "/w/%d", file);
    int fd = open(path, flags, 0644);
    if (fd < 0) fail(path);
    return fd;
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int fill(int file, int mib) {
    static uint64_t pages[PAGES_PER_MIB][PAGE_WORDS];
    int fd = open_file(file, O_WRONLY | O_CREAT);
    double start = now();
    for (int written = 0; written < mib; written++) {
        for (int page = 0; page < PAGES_PER_MIB; page++) generate(pages[page], file, written * PAGES_PER_MIB + page);
        if (write(fd, pages, sizeof pages) != sizeof pages) fail("write");
    }
    printf("%.6f\n", now() - start);
    return 0;
}

static int check(int file, int mib, int step) {
    static uint64_t expected[PAGE_WORDS], found[PAGE_WORDS];
    int fd = open_file(file, O_RDONLY);
    for (long page = (long)mib * PAGES_PER_MIB - 1; page >= 0; page -= step) {
        generate(expected, file, page);
        if (pread(fd, found, PAGE_BYTES, page * PAGE_BYTES) != PAGE_BYTES || memcmp(found, expected, PAGE_BYTES)) {
            fprintf(stderr, "page %ld of file %d is wrong\n", page, file);
            return 1;
        }
    }
    puts("ok");
    return 0;
}

// An emulated host counts a NOP like any other instruction, but needs no time for it.
static int spin(void) {
    if (creat(SPINNING, 0644) < 0) fail(SPINNING);
    while (access(SPINNING, F_OK) == 0) {
        for (int round = 0; round < 10000; round++) __asm__ volatile(".rept 100; nop; .endr");
    }
    return 0;
}

static int stop(void) {
    if (unlink(SPINNING)) fail(SPINNING);
    return 0;
}

int main(int argc, char **argv) {
    if (argc == 4 && !strcmp(argv[1], "fill")) return fill(atoi(argv[2]), atoi(argv[3]));
    if (argc == 5 && !strcmp(argv[1], "check")) return check(atoi(argv[2]), atoi(argv[3]), atoi(argv[4]));
    if (argc == 2 && !strcmp(argv[1], "spin")) return spin();
    if (argc == 2 && !strcmp(argv[1], "stop")) return stop();
    fputs("usage: work fill FILE MIB | check FILE MIB STEP | spin | stop\n", stderr);
    return 2;
}
