/* A guest program that keeps rewriting its own code, as a JIT compiler does. It ends with a message if it ever runs an
 * outdated translation, and counts its rounds in a file. With an argument, it only prints a number from RDRAND. */
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <unistd.h>

#define FUNCTIONS 64
#define STRIDE 1024

int main(int count, char **arguments)
{
    if (count > 1) {
        uint64_t number;
        __asm__ volatile("1: rdrand %0; jnc 1b" : "=r"(number));
        return printf("%s %lx\n", arguments[1], number) < 0;
    }

    unsigned char *code = mmap(NULL, FUNCTIONS * STRIDE, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    int progress = open("/tmp/rounds", O_WRONLY | O_CREAT, 0600);
    uint32_t expected[FUNCTIONS];
    for (unsigned long round = 0;; round++) {
        /* Random, so that parent and child soon have different code at the same address. */
        uint32_t *value = &expected[round % FUNCTIONS];
        unsigned char *function = code + round % FUNCTIONS * STRIDE;
        getrandom(value, sizeof *value, 0);
        /* mov $value, %eax; ret */
        function[0] = 0xb8;
        memcpy(function + 1, value, sizeof *value);
        function[5] = 0xc3;

        for (unsigned long i = 0; i < FUNCTIONS && i <= round; i++)
            if (((uint32_t(*)(void))(code + i * STRIDE))() != expected[i])
                return puts("ran outdated code");
        if (round % 64 == 0) {
            char line[32];
            pwrite(progress, line, snprintf(line, sizeof line, "%lu\n", round), 0);
        }
    }
}
