/* A relay that copies bytes between its clients and one origin without parsing them: `relay ORIGIN_PORT PORT...`.
 *
 * A small request costs the relay two reads and two writes, so its CPU time is a lower limit for a proxy. Its sockets
 * block, which is sufficient for load generators that always read their responses. rig.py compiles and starts it.
 */

#include <err.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

enum { DESCRIPTORS_MAX = 20000, EVENTS_MAX = 256, BACKLOG = 4096 };
/* The values of `peers` that are not descriptors. */
enum { CLOSED = 0, LISTENER = -1 };

static int peers[DESCRIPTORS_MAX];
static char buffer[256 << 10];

static struct sockaddr_in loopback(const char *port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

/* Accepted sockets inherit these options from their listener. */
static int new_socket(void) {
    int descriptor = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    if (descriptor < 0) err(1, "cannot create a socket");
    setsockopt(descriptor, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    return descriptor;
}

static void watch(int epoll, int descriptor, int peer) {
    struct epoll_event event = {.events = EPOLLIN, .data.fd = descriptor};
    if (descriptor >= DESCRIPTORS_MAX) errx(1, "more than %d sockets are open", DESCRIPTORS_MAX);
    if (epoll_ctl(epoll, EPOLL_CTL_ADD, descriptor, &event) < 0) err(1, "cannot watch a socket");
    peers[descriptor] = peer;
}

static void accept_client(int epoll, int listener, const struct sockaddr_in *origin) {
    int client = accept(listener, NULL, NULL);
    if (client < 0) return;
    int server = new_socket();
    if (connect(server, (const struct sockaddr *)origin, sizeof *origin) < 0) err(1, "cannot connect to the origin");
    watch(epoll, client, server);
    watch(epoll, server, client);
}

/* Returns false if one of the two connections has ended. */
static bool copy(int from, int to) {
    ssize_t length = recv(from, buffer, sizeof buffer, 0);
    return length > 0 && send(to, buffer, length, MSG_NOSIGNAL) == length;
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: relay ORIGIN_PORT PORT...");
    struct sockaddr_in origin = loopback(arguments[1]);
    int epoll = epoll_create1(0);
    for (int index = 2; index < count; index++) {
        struct sockaddr_in address = loopback(arguments[index]);
        int listener = new_socket();
        if (bind(listener, (struct sockaddr *)&address, sizeof address) < 0 || listen(listener, BACKLOG) < 0)
            err(1, "cannot listen on port %s", arguments[index]);
        watch(epoll, listener, LISTENER);
    }
    for (;;) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(epoll, events, EVENTS_MAX, -1);
        /* Clients are accepted first, so that no new socket gets the number of a closed one whose event is still in the list. */
        for (int index = 0; index < ready; index++)
            if (peers[events[index].data.fd] == LISTENER) accept_client(epoll, events[index].data.fd, &origin);
        for (int index = 0; index < ready; index++) {
            int from = events[index].data.fd, to = peers[from];
            if (to == LISTENER || to == CLOSED || copy(from, to)) continue;
            peers[from] = peers[to] = CLOSED;
            close(from);
            close(to);
        }
    }
}
