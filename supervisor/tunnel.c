/* tunnel: carry connections to this container's loopback ports over the standard streams, to the agent.
 *
 * Each frame starts with a kind, a connection number and a 32-bit value. pistage/agent/runtimes/gateway/tunnel.py
 * describes the kinds. Either side sends a connection's next chunk only after the last one was acknowledged, so a
 * client that does not read never blocks the others. The subcommand exits when its input ends. */

#include "supervisor.h"

#define PORTS_MAX 16
#define LINKS_MAX 64            /* further connections wait in the kernel's queue */
#define CHUNK_MAX 524288

static struct link {
    int fd, may_read;           /* `fd` is 0 while the slot is free */
    size_t begin, end;          /* range of `bytes` that is still to be written */
    char bytes[CHUNK_MAX];
} *links;
static char *chunk;
static int listeners[PORTS_MAX], listener_count;
static unsigned ports[PORTS_MAX];

static void send_frame(char kind, int number, unsigned value) {
    char head[6] = {kind, number, value >> 24, value >> 16, value >> 8, value};
    if (write_all(1, head, sizeof head)) leave(0);
}

static void add_listener(unsigned port) {
    int fd = listener_count < PORTS_MAX ? listen_on_loopback(port, 0) : -1;
    if (fd >= 0) ports[listener_count] = port, listeners[listener_count++] = fd;
    send_frame('L', fd >= 0, port);
}

static void take_frame(void) {
    unsigned char head[6];
    read_or_leave((char *)head, sizeof head);
    unsigned value = (unsigned)head[2] << 24 | head[3] << 16 | head[4] << 8 | head[5];
    if (head[1] >= LINKS_MAX || value > CHUNK_MAX) leave(2);
    struct link *link = &links[head[1]];
    switch (head[0]) {
    case 'L': add_listener(value); break;
    case 'D': read_or_leave(link->bytes, value), link->begin = 0, link->end = value; break;
    case 'A': link->may_read = 1; break;
    case 'C': close(link->fd), link->fd = link->may_read = link->end = 0; break;
    default: leave(2);
    }
}

static void serve_link(int number) {
    struct link *link = &links[number];
    if (link->begin < link->end) {
        long count = write(link->fd, link->bytes + link->begin, link->end - link->begin);
        if (count != -EAGAIN) link->begin = count < 0 ? link->end : link->begin + count;
        if (link->begin == link->end) send_frame('A', number, 0);
    }
    long count = link->may_read ? read(link->fd, chunk, CHUNK_MAX) : -EAGAIN;
    if (count == -EAGAIN) return;
    link->may_read = 0;
    send_frame('D', number, count > 0 ? count : 0);
    if (count > 0) write_all(1, chunk, count);
}

static void accept_into(int number, int listener) {
    int fd = accept_link(listeners[listener]);
    if (fd < 0) return;
    never_block(fd), send_at_once(fd);
    links[number].fd = fd, links[number].may_read = 1;
    send_frame('O', number, ports[listener]);
}

int tunnel(int count, char **words) {
    (void)count, (void)words;
    /* Static buffers would enlarge the address space of every other subcommand. */
    if (!(links = grow("", 0, LINKS_MAX * sizeof *links)) || !(chunk = grow("", 0, CHUNK_MAX))) return 1;
    block_signals();
    for (;;) {
        struct pollfd waits[LINKS_MAX + PORTS_MAX + 1], *of_ports = waits + LINKS_MAX, *input = of_ports + PORTS_MAX;
        int free = -1;
        for (int at = 0; at < LINKS_MAX; at++) {
            short events = (links[at].may_read ? POLLIN : 0) | (links[at].begin < links[at].end ? POLLOUT : 0);
            waits[at] = (struct pollfd){events ? links[at].fd : -1, events, 0};
            if (!links[at].fd && free < 0) free = at;
        }
        for (int at = 0; at < PORTS_MAX; at++)
            of_ports[at] = (struct pollfd){at < listener_count && free >= 0 ? listeners[at] : -1, POLLIN, 0};
        *input = (struct pollfd){0, POLLIN, 0};
        if (poll(waits, sizeof waits / sizeof *waits, -1) < 0) continue;
        for (int at = 0; at < LINKS_MAX; at++)
            if (waits[at].revents) serve_link(at);
        for (int at = 0; at < listener_count; at++)
            if (of_ports[at].revents && !links[free].fd) accept_into(free, at);
        if (input->revents) take_frame();
    }
}
