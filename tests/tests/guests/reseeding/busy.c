/* Draws from the kernel without a pause until the VM is forked, and then prints its last draws.
 *
 * Each line begins with a value of the instruction RDRAND, which the host answers. So two forks have the same first
 * word exactly in the lines that were begun before the fork. */
#include <fcntl.h>
#include <immintrin.h>
#include <stdio.h>
#include <sys/random.h>
#include <unistd.h>

enum { KEPT = 4096 };
static unsigned long long draws[KEPT][2];

static unsigned read_counter(int file) {
    unsigned value = 0;
    return pread(file, &value, sizeof value, 0) == sizeof value ? value : 0;
}

int main(void) {
    int counter = open("/dev/sysgenid", O_RDONLY);
    unsigned first = read_counter(counter);
    unsigned long count = 0;

    for (int left = 8; left > 0; left -= read_counter(counter) != first) {
        unsigned long long *draw = draws[count++ % KEPT];
        if (!_rdrand64_step(&draw[0]) || getrandom(&draw[1], sizeof draw[1], 0) != sizeof draw[1]) return 1;
        if (count == KEPT) close(creat("/run/drawing", 0644));
    }

    for (int n = 0; n < KEPT; n++) printf("%llx %llx\n", draws[n][0], draws[n][1]);
    puts("end");
}
