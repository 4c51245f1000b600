// Keeps numbered records in several books of a guest, and never syncs. See tests/tests/guests/ledger/.
//
//   ledger append NUMBER   adds a record to each book, and prints "BOOK NUMBER" for each that has taken it
//   ledger read            prints "BOOK NUMBER" for all records, and "server 1" if the server runs
//   ledger serve           holds records in memory until SIGTERM, and appends them to a file that stays open

#define _GNU_SOURCE
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define APPEND (O_WRONLY | O_CREAT | O_APPEND)

static const char SAVED[] = "/root/saved", OPEN[] = "/work/open";
static const struct sockaddr_un SERVER = {AF_UNIX, "\0ledger"};
static int has_failed;

static void fail(const char *what) {
    perror(what);
    has_failed = 1;
}

static int put(int file, int number) {
    char line[16];
    int length = sprintf(line, "%d\n", number);
    return write(file, line, length) == length;
}

// Appends `number`, or prints all records if it is 0.
static void use_file(const char *book, const char *path, int number) {
    if (number) {
        int file = open(path, APPEND, 0644);
        if (!put(file, number) || close(file)) return fail(path);
        printf("%s %d\n", book, number);
        return;
    }

    FILE *file = fopen(path, "r");
    while (file && fscanf(file, "%d", &number) == 1) printf("%s %d\n", book, number);
}

static int print_row(void *book, int count, char **values, char **names) {
    printf("%s %s\n", (char *)book, values[0]);
    return 0;
}

static void use_database(const char *book, const char *path, int number) {
    char *sql = sqlite3_mprintf(
        "pragma synchronous = off; create table if not exists records (number);"
        "insert into records select %d where %d; select number from records where %d in (0, number)",
        number, number, number);
    sqlite3 *database;
    if (sqlite3_open(path, &database) || sqlite3_busy_timeout(database, 60000) ||
        sqlite3_exec(database, sql, print_row, (void *)book, NULL)) {
        fprintf(stderr, "%s: %s\n", path, sqlite3_errmsg(database));
        has_failed = 1;
    }
    sqlite3_close(database);
}

static void use_server(int number) {
    int server = socket(AF_UNIX, SOCK_STREAM, 0);
    if (connect(server, (const struct sockaddr *)&SERVER, sizeof SERVER)) return;
    if (write(server, &number, sizeof number) != sizeof number) return fail("server");

    char answer[4096];
    for (ssize_t length; (length = read(server, answer, sizeof answer)) > 0;) fwrite(answer, 1, length, stdout);
}

static void interrupt(int signal) {}

static void serve(void) {
    // SIGTERM arrives only between two requests.
    sigset_t term, none;
    sigemptyset(&none);
    sigemptyset(&term);
    sigaddset(&term, SIGTERM);
    sigprocmask(SIG_BLOCK, &term, NULL);
    signal(SIGTERM, interrupt);

    struct pollfd listener = {socket(AF_UNIX, SOCK_STREAM, 0), POLLIN};
    if (bind(listener.fd, (const struct sockaddr *)&SERVER, sizeof SERVER) || listen(listener.fd, 8)) return fail("bind");
    int log = open(OPEN, APPEND, 0644);

    static int held[1 << 20];
    int count = 0;
    while (ppoll(&listener, 1, NULL, &none) > 0) {
        int client = accept(listener.fd, NULL, NULL), number;
        if (read(client, &number, sizeof number) == sizeof number) {
            if (number) held[count++] = number;
            char *answer;
            size_t length;
            FILE *lines = open_memstream(&answer, &length);
            fprintf(lines, "server 1\n");
            for (int at = number ? count - 1 : 0; at < count; at++) fprintf(lines, "memory %d\n", held[at]);
            if (number && put(log, number)) fprintf(lines, "volume-open-file %d\n", number);
            fclose(lines);
            send(client, answer, length, MSG_NOSIGNAL);
            free(answer);
        }
        close(client);
    }

    // Like most servers, it logs first.
    puts("saving");
    int saved = open(SAVED, APPEND, 0644);
    for (int at = 0; at < count; at++) put(saved, held[at]);
}

int main(int count, char **arguments) {
    setlinebuf(stdout);
    if (!strcmp(arguments[1], "serve")) {
        serve();
        return has_failed;
    }

    int number = count > 2 ? atoi(arguments[2]) : 0;
    if (!number) setvbuf(stdout, NULL, _IOFBF, 1 << 16);
    use_file("file", "/root/file", number);
    use_database("sqlite", "/root/sqlite", number);
    use_file("volume-file", "/work/file", number);
    use_database("volume-sqlite", "/work/sqlite", number);
    use_server(number);
    if (!number) {
        use_file("saved", SAVED, 0);
        use_file("volume-open-file", OPEN, 0);
    }
    return has_failed;
}
