/* Preloaded into QEMU: lets it open the files that the agent has lent it. src/loan.rs is the agent's side.
 *
 * The root folder of the process has none of its VM's files. The agent opens them, and passes the descriptors with the
 * paths by which QEMU will ask. This enforces nothing: a process that ignores the library has no other files either. */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "library.h"
#include "memory_protocol.h"

/* The result of `take` for a path that is not lent. */
#define NOT_LENT (-2)
#define ANY_MODE (-1)
/* More than the files that QEMU has open for writing at one time. */
#define MAX_HELD 16

struct loan { const char *path; int file, mode, is_single_use; };

/* A file that QEMU has taken for reading and writing. QEMU owns the descriptor, and may have closed it. */
struct held { char *path; int file; dev_t device; ino_t inode; };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct loan *loans;
static size_t loan_count;
/* The memory of the paths. */
static char *texts;
static struct held held[MAX_HELD];

static void end_loans(void)
{
    while (loan_count)
        close(loans[--loan_count].file);
    free(loans);
    free(texts);
    loans = NULL;
    texts = NULL;
}

/* Each text is SINGLE_USE or REUSABLE, a path, and a null byte. */
static int add_loans(const char *names, size_t length, const int *files, size_t count)
{
    loans = calloc(count + 1, sizeof *loans);
    texts = calloc(length + 1, 1);
    if (!loans || !texts)
        return ENOMEM;
    memcpy(texts, names, length);

    for (size_t at = 0; loan_count < count; at += strlen(texts + at) + 1) {
        if (at >= length || !texts[at])
            return EINVAL;
        int file = fcntl(files[loan_count], F_DUPFD_CLOEXEC, 0);
        if (file < 0)
            return errno;
        loans[loan_count++] = (struct loan){texts + at + 1, file, fcntl(file, F_GETFL) & O_ACCMODE, texts[at] == SINGLE_USE};
    }
    return 0;
}

int replace_loans(const char *names, size_t length, const int *files, size_t count)
{
    pthread_mutex_lock(&lock);
    end_loans();
    int error = add_loans(names, length, files, count);
    if (error)
        end_loans();
    pthread_mutex_unlock(&lock);
    return error;
}

static struct loan *find(const char *path, int mode)
{
    for (size_t i = 0; i < loan_count; i++)
        if ((mode == ANY_MODE || mode == loans[i].mode) && strcmp(loans[i].path, path) == 0)
            return &loans[i];
    return NULL;
}

static int is_still_held(const struct held *entry)
{
    struct stat about;
    return entry->path && fstat(entry->file, &about) == 0 && about.st_dev == entry->device &&
           about.st_ino == entry->inode && (fcntl(entry->file, F_GETFL) & O_ACCMODE) == O_RDWR;
}

static void note_held(const char *path, int file)
{
    struct stat about;
    if (fstat(file, &about))
        return;

    for (size_t i = 0; i < MAX_HELD; i++) {
        if (held[i].file != file && is_still_held(&held[i]))
            continue;
        free(held[i].path);
        held[i] = (struct held){strdup(path), file, about.st_dev, about.st_ino};
        return;
    }
}

int find_held(int file)
{
    for (int i = 0; i < MAX_HELD; i++)
        if (held[i].file == file && is_still_held(&held[i]))
            return i;
    return -1;
}

void renew_held(int entry)
{
    struct stat about;
    if (fstat(held[entry].file, &about) == 0)
        held[entry] = (struct held){held[entry].path, held[entry].file, about.st_dev, about.st_ino};
}

/* After `blockdev-reopen`, QEMU forgets the mode of a writable layer's descriptor. It opens the layer again at the next
 * change of permissions, which the agent cannot foresee. A duplicate gives it nothing new. */
static int duplicate_held(const char *path)
{
    for (size_t i = 0; i < MAX_HELD; i++)
        if (is_still_held(&held[i]) && strcmp(held[i].path, path) == 0)
            return fcntl(held[i].file, F_DUPFD_CLOEXEC, 0);
    return NOT_LENT;
}

/* Returns a descriptor that the caller owns, -1 after an error, or NOT_LENT. */
static int take(const char *path, int mode)
{
    pthread_mutex_lock(&lock);
    struct loan *loan = find(path, mode);
    int file = NOT_LENT;
    if (loan && loan->is_single_use) {
        file = loan->file;
        *loan = loans[--loan_count];
    } else if (loan) {
        /* Duplicates share their position. QEMU reads a file with one of them at a time, or at stated offsets. */
        lseek(loan->file, 0, SEEK_SET);
        file = fcntl(loan->file, F_DUPFD_CLOEXEC, 0);
    } else if (mode == O_RDWR) {
        file = duplicate_held(path);
    }

    if (file >= 0 && mode == O_RDWR)
        note_held(path, file);
    pthread_mutex_unlock(&lock);
    return file;
}

static int open_path(const char *path, int flags, mode_t permissions)
{
    int file = take(path, flags & O_ACCMODE);
    return file == NOT_LENT ? syscall(SYS_openat, AT_FDCWD, path, flags, permissions) : file;
}

int open(const char *path, int flags, ...)
{
    va_list rest;
    va_start(rest, flags);
    mode_t permissions = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return open_path(path, flags, permissions);
}

/* What a program with _FORTIFY_SOURCE calls. */
int __open_2(const char *path, int flags)
{
    return open_path(path, flags, 0);
}

FILE *fopen(const char *path, const char *mode)
{
    int file = mode[0] == 'r' && !strchr(mode, '+') ? take(path, O_RDONLY) : NOT_LENT;
    if (file != NOT_LENT)
        return file < 0 ? NULL : fdopen(file, mode);

    typeof(fopen) *real = dlsym(RTLD_NEXT, "fopen");
    return real(path, mode);
}

int access(const char *path, int mode)
{
    pthread_mutex_lock(&lock);
    int is_lent = find(path, ANY_MODE) != NULL;
    pthread_mutex_unlock(&lock);
    return is_lent ? 0 : syscall(SYS_access, path, mode);
}

int open64(const char *path, int flags, ...) __attribute__((alias("open")));
int __open64_2(const char *path, int flags) __attribute__((alias("__open_2")));
FILE *fopen64(const char *path, const char *mode) __attribute__((alias("fopen")));
