/* Tests of ../egress.c. They play both libslirp and the proxy. */
#include "check.h"

#include <netinet/in.h>
#include <poll.h>
#include <sched.h>
#include <sys/stat.h>

#include "egress_protocol.h"

/* 127.0.0.1, port 443, as a header has it. */
#define SERVER_BYTES 1, 187, 127, 0, 0, 1
static struct sockaddr_in server;

static int is_ready(int fd, short event)
{
    return poll(&(struct pollfd){.fd = fd, .events = event}, 1, 0) == 1;
}

static int has_peer(int fd)
{
    struct sockaddr_un peer;
    return getpeername(fd, &peer, &(socklen_t){sizeof peer}) == 0;
}

static int has_no_queued_error(int fd)
{
    return recvmsg(fd, &(struct msghdr){0}, MSG_ERRQUEUE) < 0 && errno == EAGAIN;
}

static void expect(int proxy, const uint8_t *expected, ssize_t length)
{
    uint8_t bytes[HEADER + 1];
    CHECK(read(proxy, bytes, length) == length && memcmp(bytes, expected, length) == 0);
}

/* Sends a first packet to a new proxy. Returns the proxy's end. */
static int open_flow(int fd, uint8_t kind)
{
    int listener = listen_at(PACKET_SOCKET, SOCK_SEQPACKET);
    CHECK(sendto(fd, "q", 1, 0, &server, sizeof server) == 1);
    int proxy = accept(listener, NULL, NULL);
    expect(proxy, (uint8_t[]){kind, VERSION, SERVER_BYTES, 'q'}, HEADER + 1);
    close(listener);
    return proxy;
}

static void the_proxy_accepts_ends_and_resets_a_connection(void)
{
    int listener = listen_at(STREAM_SOCKET, SOCK_STREAM);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    int descriptors = count_descriptors();
    CHECK(connect(fd, &server, sizeof server) < 0 && errno == EINPROGRESS);
    CHECK(count_descriptors() == descriptors);

    int proxy = accept(listener, NULL, NULL);
    expect(proxy, (uint8_t[]){TCP, VERSION, SERVER_BYTES}, HEADER);
    CHECK(!is_ready(fd, POLLOUT));
    char padding[PADDING + 1];
    CHECK(read(proxy, padding, sizeof padding) == PADDING && is_ready(fd, POLLOUT));

    shutdown(proxy, SHUT_WR);
    CHECK(has_peer(fd));
    close(proxy);
    CHECK(!has_peer(fd) && errno == ENOTCONN);
}

static void without_a_proxy_everything_is_refused(void)
{
    int tcp = socket(AF_INET, SOCK_STREAM, 0);
    int udp = socket(AF_INET, SOCK_DGRAM, 0);
    int descriptors = count_descriptors();
    CHECK(connect(tcp, &server, sizeof server) < 0 && errno == ECONNREFUSED);
    CHECK(sendto(udp, "q", 1, 0, &server, sizeof server) < 0 && errno == ECONNREFUSED);
    CHECK(count_descriptors() == descriptors);
}

static void answers_of_all_versions_have_their_sender_and_fit_the_buffer(void)
{
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    int proxy = open_flow(fd, UDP);
    for (uint8_t version = 0; version <= VERSION + 1; version++) {
        uint8_t answer[] = {UDP, version, SERVER_BYTES, 'a', 'b'};
        CHECK(write(proxy, answer, sizeof answer) == sizeof answer && has_no_queued_error(fd));

        char byte;
        struct sockaddr_in6 from;
        socklen_t length = sizeof from;
        CHECK(recvfrom(fd, &byte, 1, 0, &from, &length) == 1 && byte == 'a');
        CHECK(length == sizeof server && memcmp(&from, &server, length) == 0);
    }
}

static void refusals_and_short_answers_are_errors(void)
{
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    int proxy = open_flow(fd, UDP);
    for (int length = 1; length <= HEADER; length++) {
        uint8_t answer[] = {length == HEADER ? REFUSED : UDP, VERSION, SERVER_BYTES};
        CHECK(write(proxy, answer, length) == length);
        struct sockaddr_in from;
        CHECK(recvfrom(fd, answer, 1, 0, &from, &(socklen_t){sizeof from}) < 0 && errno == ECONNREFUSED);
    }
}

static void a_closed_flow_is_quiet_and_connects_again(void)
{
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    int descriptors = count_descriptors();
    close(open_flow(fd, UDP));
    close(open_flow(fd, UDP));

    CHECK(is_ready(fd, POLLIN) && has_no_queued_error(fd) && !is_ready(fd, POLLIN));
    close(open_flow(fd, UDP));
    CHECK(count_descriptors() == descriptors);
}

static void packets_without_room_are_lost_silently(void)
{
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    open_flow(fd, UDP);
    while (write(fd, "q", 1) == 1)
        continue;
    CHECK(errno == EAGAIN && sendto(fd, "q", 1, 0, &server, sizeof server) == 1);
}

static void a_ping_has_its_own_kind(void)
{
    /* A new namespace allows no ping sockets. A raw socket has the same protocol. */
    open_flow(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP), PING);
}

static void other_sockets_are_left_alone(void)
{
    int listener = listen_at("other.sock", SOCK_STREAM);
    int fd = connect_to("other.sock");
    int peer = accept(listener, NULL, NULL);
    CHECK(sendto(peer, "a", 1, 0, NULL, 0) == 1);
    close(peer);

    char byte;
    struct sockaddr_un from;
    CHECK(recvfrom(fd, &byte, 1, 0, &from, &(socklen_t){sizeof from}) == 1 && byte == 'a' && has_peer(fd));
}

static void only_the_file_of_name_servers_is_replaced(void)
{
    char line[32];
    FILE *file = fopen64("/etc/resolv.conf", "r");
    CHECK(file && fgets(line, sizeof line, file) && strcmp(line, "nameserver 10.0.2.3\n") == 0);
    fclose(file);

    file = fopen64("resolv.conf", "w+");
    CHECK(file && !fgets(line, sizeof line, file));
    fclose(file);
}

int main(void)
{
    /* As for QEMU, a socket that the library fails to replace leads nowhere. */
    CHECK(unshare(CLONE_NEWNET | (geteuid() ? CLONE_NEWUSER : 0)) == 0);
    CHECK(mkdir("run", 0700) == 0);
    server = (struct sockaddr_in){AF_INET, htons(443), {htonl(INADDR_LOOPBACK)}, {0}};

    RUN(without_a_proxy_everything_is_refused);
    RUN(the_proxy_accepts_ends_and_resets_a_connection);
    RUN(answers_of_all_versions_have_their_sender_and_fit_the_buffer);
    RUN(refusals_and_short_answers_are_errors);
    RUN(a_closed_flow_is_quiet_and_connects_again);
    RUN(packets_without_room_are_lost_silently);
    RUN(a_ping_has_its_own_kind);
    RUN(other_sockets_are_left_alone);
    RUN(only_the_file_of_name_servers_is_replaced);
}
