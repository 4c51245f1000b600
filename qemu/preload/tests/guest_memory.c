/* Tests of ../guest_memory.c. They play both QEMU and the agent. */
#include "check.h"

#include <sys/mman.h>
#include <sys/stat.h>

#include "memory_protocol.h"

#define BLOCK (BLOCK_PAGES * PAGE)
/* The last block is incomplete. */
#define BLOCKS 4
#define PAGES ((BLOCKS - 1) * BLOCK_PAGES + 1)
#define SIZE (PAGES * PAGE)
#define SOCKET "memory.sock"

struct extent { uint32_t page, pages, file, file_page; };
struct answer {
    int32_t error, is_shared;
    union { uint8_t blocks[BLOCKS]; uint32_t version, limit[2]; };
};

static char *memory;

static char *create_ram(size_t size)
{
    char *ram = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(ram != MAP_FAILED && madvise(ram, size, MADV_DONTFORK) == 0);
    return ram;
}

static void start(int shared_file)
{
    char settings[64];
    snprintf(settings, sizeof settings, "%zu %d %d", SIZE, listen_at(SOCKET, SOCK_STREAM), shared_file);
    setenv(VARIABLE, settings, 1);
    /* RAM of another size is not the main memory. */
    create_ram(PAGE);
    memory = create_ram(SIZE);
}

static int empty_file(void)
{
    int file = memfd_create("test", 0);
    CHECK(ftruncate(file, SIZE) == 0);
    return file;
}

static int read_only(int file)
{
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    return open(path, O_RDONLY);
}

/* Returns a read-only file whose pages begin with the letters, one each. */
static int file_with(const char *letters)
{
    int file = empty_file();
    for (size_t page = 0; letters[page]; page++)
        CHECK(pwrite(file, &letters[page], 1, page * PAGE) == 1);
    return read_only(file);
}

static char first_byte(int file)
{
    char byte;
    CHECK(pread(file, &byte, 1, 0) == 1);
    return byte;
}

static long allocated(int file)
{
    struct stat status;
    CHECK(fstat(file, &status) == 0);
    return status.st_blocks;
}

/* Sends a request up to its extents. Returns the connection. */
static int begin(uint32_t operation, uint32_t count, const int *files, size_t file_count)
{
    uint32_t request[] = {operation, count};
    union { char bytes[CMSG_SPACE(MAX_FILES * sizeof(int))]; struct cmsghdr header; } control = {0};
    struct msghdr message = {.msg_iov = &(struct iovec){request, sizeof request}, .msg_iovlen = 1};
    if (file_count) {
        message.msg_control = &control;
        message.msg_controllen = CMSG_SPACE(file_count * sizeof(int));
        control.header.cmsg_len = CMSG_LEN(file_count * sizeof(int));
        control.header.cmsg_level = SOL_SOCKET;
        control.header.cmsg_type = SCM_RIGHTS;
        memcpy(control.bytes + CMSG_LEN(0), files, file_count * sizeof(int));
    }

    int library = connect_to(SOCKET);
    CHECK(sendmsg(library, &message, 0) == sizeof request);
    return library;
}

/* Returns once the library has closed the connection, and so the request's files. */
static struct answer call(uint32_t operation, const struct extent *extents, uint32_t count, const int *files,
                          size_t file_count)
{
    int library = begin(operation, count, files, file_count);
    ssize_t length = count * sizeof *extents;
    CHECK(!count || write(library, extents, length) == length);

    struct answer answer = {0};
    int has_body = operation == STATUS || operation == TAKE_STATUS || operation == GET_VERSION;
    CHECK(recv(library, &answer, sizeof answer, MSG_WAITALL) == (operation == LOAD_LIMIT ? 16 : has_body ? 12 : 8));
    CHECK(read(library, &(char){0}, 1) == 0);
    close(library);
    return answer;
}

static struct answer ask(uint32_t operation)
{
    return call(operation, NULL, 0, NULL, 0);
}

static int apply(uint32_t operation, struct extent extent, int file)
{
    return call(operation, &extent, 1, &file, 1).error;
}

static int freed_flags(uint32_t operation, size_t block)
{
    return ask(operation).blocks[block] & (FREED | NEWLY_FREED);
}

static void a_map_is_private_and_zeroes_the_rest(void)
{
    start(-1);
    memory[BLOCK] = 'x';
    int files[] = {file_with("abc"), file_with("def")};
    struct extent extents[] = {{0, 2, 0, 0}, {PAGES - 1, 1, 1, 2}};

    CHECK(call(MAP, extents, 2, files, 2).error == 0);
    CHECK(memory[0] == 'a' && memory[PAGE] == 'b' && memory[SIZE - PAGE] == 'f');
    CHECK(memory[2 * PAGE] == 0 && memory[BLOCK] == 0);

    memory[0] = 'x';
    CHECK(first_byte(files[0]) == 'a');
}

static void the_most_files_are_received_and_closed(void)
{
    start(-1);
    int files[MAX_FILES] = {file_with("a"), [MAX_FILES - 1] = file_with("z")};
    for (int i = 1; i < MAX_FILES - 1; i++)
        files[i] = files[0];
    int descriptors = count_descriptors();

    CHECK(call(MAP, &(struct extent){0, 1, MAX_FILES - 1, 0}, 1, files, MAX_FILES).error == 0);
    CHECK(memory[0] == 'z' && count_descriptors() == descriptors);
}

static void a_sealed_file_never_changes(void)
{
    int shared = empty_file();
    start(shared);
    memory[0] = 'a';
    CHECK(ask(STATUS).is_shared && first_byte(shared) == 'a');
    long before = allocated(shared);

    CHECK(apply(SEAL, (struct extent){1, PAGES - 1, NO_FILE, 0}, read_only(shared)) == 0);
    CHECK(!ask(STATUS).is_shared && memory[0] == 'a');
    CHECK((fcntl(shared, F_GETFL) & O_ACCMODE) == O_RDONLY);

    memory[0] = memory[BLOCK] = 'x';
    CHECK(madvise(memory, BLOCK, MADV_DONTNEED) == 0 && memory[0] == 0);
    CHECK(first_byte(shared) == 'a' && allocated(shared) == before);
    CHECK(call(SEAL, NULL, 0, &shared, 1).error == EINVAL);
}

static void freed_shared_memory_becomes_a_hole(void)
{
    int shared = empty_file();
    start(shared);
    memory[0] = 'a';
    CHECK(madvise(memory, BLOCK, MADV_DONTNEED) == 0);
    CHECK(allocated(shared) == 0 && memory[0] == 0);
}

static void freed_blocks_are_zero_and_reported(void)
{
    start(-1);
    CHECK(apply(MAP, (struct extent){0, 1, 0, 0}, file_with("a")) == 0);
    memory[BLOCK] = 'x';

    CHECK(madvise(memory, 2 * BLOCK, MADV_DONTNEED) == 0);
    CHECK(memory[0] == 0 && memory[BLOCK] == 0);
    CHECK(freed_flags(STATUS, 0) == (FREED | NEWLY_FREED));
    CHECK(freed_flags(TAKE_STATUS, 1) == (FREED | NEWLY_FREED));
    CHECK(freed_flags(STATUS, 1) == FREED && freed_flags(STATUS, 2) == 0);
}

static void parts_of_blocks_are_freed_only_in_other_ram(void)
{
    start(-1);
    char *other = create_ram(SIZE);
    memory[PAGE] = memory[BLOCK] = memory[SIZE - 1] = other[0] = 'x';

    CHECK(madvise(other, PAGE, MADV_DONTNEED) == 0 && other[0] == 0);
    CHECK(madvise(memory + PAGE, SIZE - PAGE, MADV_DONTNEED) == 0);
    CHECK(memory[PAGE] == 'x' && memory[BLOCK] == 0 && memory[SIZE - 1] == 'x');
    CHECK(freed_flags(STATUS, 0) == 0 && freed_flags(STATUS, BLOCKS - 1) == 0);
}

static void bad_extents_are_refused(void)
{
    start(-1);
    int file = file_with("a");
    struct extent bad[] = {
        {PAGES, 1, 0, 0}, {0, PAGES + 1, 0, 0}, {UINT32_MAX, 2, 0, 0}, {1, UINT32_MAX, 0, 0},
        {0, 0, 0, 0},     {0, 1, 1, 0},         {0, 1, MAX_FILES, 0},
    };
    for (size_t i = 0; i < sizeof bad / sizeof *bad; i++)
        CHECK(apply(MAP, bad[i], file) == EINVAL && apply(OVERLAY, bad[i], file) == EINVAL);
    CHECK(memory[0] == 0);
}

static void bad_operations_leave_shared_memory_alone(void)
{
    start(empty_file());
    memory[0] = 'x';
    struct extent extent = {0, 1, 0, 0};

    CHECK(apply(MAP, extent, file_with("a")) == EINVAL && apply(OVERLAY, extent, file_with("a")) == EINVAL);
    CHECK(ask(SEAL).error == EINVAL && ask(UINT32_MAX).error == EINVAL);
    CHECK(ask(STATUS).is_shared && memory[0] == 'x');
}

static void an_agent_that_ends_early_changes_nothing(void)
{
    start(-1);
    memory[0] = 'x';
    int file = file_with("a");
    int descriptors = count_descriptors();

    uint32_t request[] = {MAP, 1, 0, 1, NO_FILE, 0};
    for (ssize_t length = 0; length < (ssize_t)sizeof request; length++) {
        int library = connect_to(SOCKET);
        CHECK(write(library, request, length) == length);
        close(library);
    }
    close(begin(MAP, 1 << 16, &file, 1));

    /* The first connection holds the library up until nobody is left to read the answer on the second. */
    int first = connect_to(SOCKET);
    close(begin(STATUS, 0, NULL, 0));
    close(first);

    CHECK(ask(STATUS).error == 0 && memory[0] == 'x' && count_descriptors() == descriptors);
}

static void an_overlay_keeps_the_rest(void)
{
    start(-1);
    memory[0] = memory[PAGE] = 'x';
    CHECK(apply(OVERLAY, (struct extent){1, 1, 0, 1}, file_with("ab")) == 0);
    CHECK(memory[0] == 'x' && memory[PAGE] == 'b');
}

static void an_overlay_that_nobody_waits_for_is_dropped(void)
{
    start(-1);
    memory[0] = 'x';
    int file = file_with("a");

    int first = connect_to(SOCKET);
    int second = begin(OVERLAY, 1, &file, 1);
    struct extent extent = {0, 1, 0, 0};
    CHECK(write(second, &extent, sizeof extent) == sizeof extent);
    close(second);
    close(first);

    CHECK(ask(STATUS).error == 0 && memory[0] == 'x');
}

/* The highest three bits of an entry in /proc/self/pagemap. */
enum page_state { ABSENT = 0, PRIVATE = 4, OF_FILE = 5 };

static enum page_state state_of(size_t page)
{
    uint64_t entry;
    int pagemap = open("/proc/self/pagemap", O_RDONLY);
    CHECK(pread(pagemap, &entry, sizeof entry, ((uintptr_t)memory / PAGE + page) * sizeof entry) == sizeof entry);
    close(pagemap);
    return entry >> 61;
}

static void populated_pages_keep_their_content(void)
{
    start(-1);
    int file = file_with("ab");
    CHECK(apply(MAP, (struct extent){0, 2, 0, 0}, file) == 0 && state_of(1) == ABSENT);

    /* The file refuses the ioctl, as the processor of an older KVM does. */
    CHECK(apply(POPULATE_WRITE, (struct extent){0, 1, 0, 0}, file) == 0);
    CHECK(call(POPULATE_READ, &(struct extent){0, 2, 0, 0}, 1, NULL, 0).error == 0);
    CHECK(state_of(0) == PRIVATE && state_of(1) == OF_FILE);
    CHECK(memory[0] == 'a' && memory[PAGE] == 'b');
    CHECK(apply(POPULATE_WRITE, (struct extent){PAGES, 1, 0, 0}, file) == EINVAL);
}

/* Lets the kernel write to a page, which fails without a signal. */
static int is_writable(size_t page)
{
    int zeros = open("/dev/zero", O_RDONLY);
    ssize_t length = read(zeros, memory + page * PAGE + PAGE - 1, 1);
    close(zeros);
    return length == 1;
}

/* The third block is the window. */
static struct answer limit_to(uint32_t operation, uint32_t page)
{
    return call(operation, &(struct extent){2 * BLOCK_PAGES, BLOCK_PAGES, page, 7}, 1, NULL, 0);
}

static void check_limit_of_one_block(void)
{
    CHECK(is_writable(BLOCK_PAGES - 1) && !is_writable(BLOCK_PAGES) && !is_writable(PAGES - 1));
    CHECK(!is_writable(2 * BLOCK_PAGES) && is_writable(2 * BLOCK_PAGES + 1));
}

static void a_limit_holds_through_new_mappings(void)
{
    int file = empty_file(), reader = read_only(file);
    start(file);
    CHECK(limit_to(SET_LIMIT, BLOCK_PAGES).error == 0);
    check_limit_of_one_block();

    CHECK(call(SEAL, NULL, 0, &reader, 1).error == 0);
    check_limit_of_one_block();
    CHECK(apply(OVERLAY, (struct extent){0, PAGES, 0, 0}, reader) == 0);
    check_limit_of_one_block();
    CHECK(madvise(memory, SIZE, MADV_DONTNEED) == 0);
    check_limit_of_one_block();
    CHECK(*(uint32_t *)(memory + 2 * BLOCK) == BLOCK_PAGES);
}

static void a_limit_comes_from_the_memory_and_frees_what_it_closes(void)
{
    start(-1);
    CHECK(call(LOAD_LIMIT, &(struct extent){PAGES, 1, 0, 0}, 1, NULL, 0).error == EINVAL);
    uint32_t *stored = (uint32_t *)(memory + 2 * BLOCK);
    stored[0] = BLOCK_PAGES;
    stored[1] = 3;
    struct answer answer = limit_to(LOAD_LIMIT, 0);
    CHECK(answer.error == 0 && answer.limit[0] == BLOCK_PAGES && answer.limit[1] == 3);
    check_limit_of_one_block();

    CHECK(limit_to(SET_LIMIT, PAGES).error == 0 && stored[0] == PAGES && stored[1] == 7);
    memory[0] = memory[BLOCK] = memory[2 * BLOCK + PAGE] = memory[3 * BLOCK] = 'x';
    CHECK(limit_to(SET_LIMIT, BLOCK_PAGES).error == 0);
    CHECK(memory[0] == 'x' && memory[2 * BLOCK + PAGE] == 'x');
    CHECK(memory[BLOCK] == 0 && freed_flags(STATUS, 1) == (FREED | NEWLY_FREED));
    check_limit_of_one_block();
}

static void the_version_is_reported(void)
{
    start(empty_file());
    CHECK(ask(OVERLAY).error == 0);
    struct answer answer = ask(GET_VERSION);
    CHECK(answer.error == 0 && answer.version == VERSION);
}

int main(void)
{
    RUN(a_map_is_private_and_zeroes_the_rest);
    RUN(the_most_files_are_received_and_closed);
    RUN(a_sealed_file_never_changes);
    RUN(freed_shared_memory_becomes_a_hole);
    RUN(freed_blocks_are_zero_and_reported);
    RUN(parts_of_blocks_are_freed_only_in_other_ram);
    RUN(bad_extents_are_refused);
    RUN(bad_operations_leave_shared_memory_alone);
    RUN(an_agent_that_ends_early_changes_nothing);
    RUN(an_overlay_keeps_the_rest);
    RUN(an_overlay_that_nobody_waits_for_is_dropped);
    RUN(populated_pages_keep_their_content);
    RUN(a_limit_holds_through_new_mappings);
    RUN(a_limit_comes_from_the_memory_and_frees_what_it_closes);
    RUN(the_version_is_reported);
}
