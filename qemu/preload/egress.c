/* Preloaded into QEMU: leads the sockets of its user-mode network (libslirp) to the node's egress proxy.
 * agent/egress/src/request.rs is the other side, and describes the messages.
 *
 * This enforces nothing. The process runs in a network namespace without links, where an IPv4 socket leads nowhere, and
 * the proxy does not trust it. QEMU has no other IPv4 sockets, and calls these functions from one thread. */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#include "egress_protocol.h"

/* A Unix socket is not writable while more than a quarter of its send buffer is unread. Linux doubles SO_SNDBUF. */
#define SEND_BUFFER (2 * PADDING)

struct header { uint8_t kind, version; in_port_t port; in_addr_t address; };
_Static_assert(sizeof(struct header) == HEADER, "the proxy expects another header");

static int peer_name(int fd, void *address, socklen_t *length)
{
    return syscall(SYS_getpeername, fd, address, length);
}

static int leads_to_proxy(int fd)
{
    struct sockaddr_un peer = {0};
    socklen_t length = sizeof peer;
    return peer_name(fd, &peer, &length) == 0 && peer.sun_family == AF_UNIX &&
           (strcmp(peer.sun_path, STREAM_SOCKET) == 0 || strcmp(peer.sun_path, PACKET_SOCKET) == 0);
}

static int is_closed(int fd)
{
    struct pollfd state = {.fd = fd};
    return poll(&state, 1, 0) == 1 && (state.revents & POLLHUP);
}

/* Gives `other` the number `fd`. */
static int replace(int fd, int other)
{
    if (other < 0)
        return -1;
    int result = dup3(other, fd, O_CLOEXEC);
    close(other);
    return result < 0 ? -1 : 0;
}

static int replace_by_proxy(int fd, int type, const char *path)
{
    struct sockaddr_un proxy = {.sun_family = AF_UNIX};
    strcpy(proxy.sun_path, path);
    int other = socket(AF_UNIX, type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (other >= 0 && syscall(SYS_connect, other, &proxy, sizeof proxy) < 0) {
        close(other);
        errno = ECONNREFUSED;
        return -1;
    }
    return replace(fd, other);
}

static ssize_t send_with_header(int fd, uint8_t kind, const struct sockaddr_in *to, const void *bytes, size_t length)
{
    struct header header = {kind, VERSION, to->sin_port, to->sin_addr.s_addr};
    struct iovec parts[] = {{&header, sizeof header}, {(void *)bytes, length}};
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = 2};
    ssize_t sent = sendmsg(fd, &message, MSG_NOSIGNAL);
    return sent < 0 ? -1 : sent - (ssize_t)sizeof header;
}

int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t length)
{
    static char padding[PADDING];
    if (to.__sockaddr__->sa_family != AF_INET)
        return syscall(SYS_connect, fd, to.__sockaddr__, length);
    int size = SEND_BUFFER;
    int is_sent = replace_by_proxy(fd, SOCK_STREAM, STREAM_SOCKET) == 0 &&
                  setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &size, sizeof size) == 0 &&
                  send_with_header(fd, TCP, to.__sockaddr_in__, padding, PADDING) == PADDING;
    errno = is_sent ? EINPROGRESS : ECONNREFUSED;
    return -1;
}

/* At the end of a stream, libslirp asks this to tell a reset from an orderly end. */
int getpeername(int fd, __SOCKADDR_ARG address, socklen_t *length)
{
    if (leads_to_proxy(fd) && is_closed(fd)) {
        errno = ENOTCONN;
        return -1;
    }
    return peer_name(fd, address.__sockaddr__, length);
}

ssize_t sendto(int fd, const void *bytes, size_t length, int flags, __CONST_SOCKADDR_ARG to, socklen_t to_length)
{
    if (!to.__sockaddr__ || to.__sockaddr__->sa_family != AF_INET)
        return syscall(SYS_sendto, fd, bytes, length, flags, to.__sockaddr__, to_length);
    /* A ping socket sends only once, so it still has its protocol here. */
    int protocol = 0;
    getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &(socklen_t){sizeof protocol});
    if ((!leads_to_proxy(fd) || is_closed(fd)) && replace_by_proxy(fd, SOCK_SEQPACKET, PACKET_SOCKET) < 0)
        return -1;
    ssize_t sent = send_with_header(fd, protocol == IPPROTO_ICMP ? PING : UDP, to.__sockaddr_in__, bytes, length);
    /* A packet that finds no room is lost. An error would end the guest's socket. */
    return sent < 0 && errno == EAGAIN ? (ssize_t)length : sent;
}

/* libslirp asks for errors before it reads a UDP socket. A Unix socket would answer with the next packet. */
ssize_t recvmsg(int fd, struct msghdr *message, int flags)
{
    if (!(flags & MSG_ERRQUEUE) || !leads_to_proxy(fd))
        return syscall(SYS_recvmsg, fd, message, flags);
    /* A closed socket would be readable for ever. The next `sendto` connects again. */
    char byte;
    if (is_closed(fd) && recv(fd, &byte, 1, MSG_PEEK) <= 0)
        replace(fd, socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
    errno = EAGAIN;
    return -1;
}

ssize_t recvfrom(int fd, void *bytes, size_t length, int flags, __SOCKADDR_ARG from, socklen_t *from_length)
{
    if (!from.__sockaddr__ || *from_length < sizeof(struct sockaddr_in) || !leads_to_proxy(fd))
        return syscall(SYS_recvfrom, fd, bytes, length, flags, from.__sockaddr__, from_length);
    struct header header;
    struct iovec parts[] = {{&header, sizeof header}, {bytes, length}};
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = 2};
    ssize_t received = syscall(SYS_recvmsg, fd, &message, flags);
    if (received < 0)
        return -1;
    if (received < (ssize_t)sizeof header || header.kind == REFUSED) {
        errno = ECONNREFUSED;
        return -1;
    }
    *from.__sockaddr_in__ = (struct sockaddr_in){AF_INET, header.port, {header.address}, {0}};
    *from_length = sizeof(struct sockaddr_in);
    return received - sizeof header;
}

/* libslirp sends the guest's queries to the first IPv4 name server of this file. The proxy knows all of them. */
FILE *fopen64(const char *path, const char *mode)
{
    static char config[] = "nameserver 10.0.2.3\n";
    if (strcmp(path, "/etc/resolv.conf") == 0)
        return fmemopen(config, strlen(config), "r");
    FILE *(*real)(const char *, const char *) = dlsym(RTLD_NEXT, "fopen64");
    return real(path, mode);
}
