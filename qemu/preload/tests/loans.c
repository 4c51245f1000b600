/* Tests of ../loans.c. They play both QEMU and the agent. */
#include "check.h"

#include <sys/mman.h>

#include "../library.h"

/* Returns a file with this content, open with `mode`. */
static int file_with(const char *content, int mode)
{
    char path[32];
    int file = memfd_create("test", 0);
    CHECK(write(file, content, strlen(content)) > 0);
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    int opened = open(path, mode);
    close(file);
    return opened;
}

static char next_byte(int file)
{
    char byte;
    CHECK(read(file, &byte, 1) == 1);
    return byte;
}

static void a_single_use_leaves_no_descriptor(void)
{
    int before = count_descriptors();
    int file = file_with("a", O_RDWR);
    CHECK(replace_loans("\1layers/a", 10, &file, 1) == 0);
    close(file);

    CHECK(open("layers/a", O_RDONLY) < 0 && errno == ENOENT);
    file = open("layers/a", O_RDWR | O_CLOEXEC);
    CHECK(next_byte(file) == 'a');
    close(file);
    CHECK(open("layers/a", O_RDWR) < 0 && access("layers/a", R_OK) < 0);
    CHECK(count_descriptors() == before);
}

static void a_writable_file_opens_again_only_while_it_is_open(void)
{
    int file = file_with("a", O_RDWR);
    CHECK(replace_loans("\1layers/a", 10, &file, 1) == 0);
    close(file);

    file = open("layers/a", O_RDWR);
    for (int i = 0; i < 100; i++) {
        int again = open("layers/a", O_RDWR);
        CHECK(again >= 0 && close(file) == 0);
        file = again;
    }

    int other = file_with("b", O_RDWR);
    CHECK(dup2(other, file) == file && open("layers/a", O_RDWR) < 0);
}

static void a_reusable_file_starts_anew_until_it_is_replaced(void)
{
    int files[] = {file_with("ab", O_RDONLY), file_with("cd", O_RDONLY)};
    CHECK(replace_loans("\2kernel\0\2initrd\0\0", 17, files, 2) == 0);
    CHECK(access("kernel", R_OK) == 0);
    CHECK(next_byte(open("kernel", O_RDONLY)) == 'a' && next_byte(open64("kernel", O_RDONLY)) == 'a');

    FILE *initrd = fopen("initrd", "rb");
    CHECK(initrd && fgetc(initrd) == 'c' && fclose(initrd) == 0);
    CHECK(!fopen("initrd", "r+"));

    int before = count_descriptors();
    CHECK(replace_loans("", 0, NULL, 0) == 0);
    CHECK(open("kernel", O_RDONLY) < 0 && count_descriptors() == before - 2);
}

static void too_few_paths_lend_nothing(void)
{
    int files[] = {file_with("a", O_RDONLY), file_with("b", O_RDONLY)};
    int before = count_descriptors();
    CHECK(replace_loans("\2a", 2, files, 2) == EINVAL && replace_loans("\2a\0\0", 4, files, 2) == EINVAL);
    CHECK(open("a", O_RDONLY) < 0 && count_descriptors() == before);
}

int main(void)
{
    RUN(a_single_use_leaves_no_descriptor);
    RUN(a_writable_file_opens_again_only_while_it_is_open);
    RUN(a_reusable_file_starts_anew_until_it_is_replaced);
    RUN(too_few_paths_lend_nothing);
}
