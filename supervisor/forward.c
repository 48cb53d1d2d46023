/* forward LOCAL ADDRESS PORT …: forward ports on this container's loopback addresses to service containers.
 *
 * ADDRESS is an IPv4 address written as one number. The subcommand exits with 0 once it is listening, and leaves a
 * background process that relays each connection in a separate child. The ports are unreachable from outside the
 * container's network namespace. */

#include "supervisor.h"

#define ROUTE_WORDS 3

struct direction {
    int from, to;               /* `from` is -1 once this direction is closed */
    size_t begin, end;          /* range of `bytes` that is still to be written */
    char bytes[32768];
};

static void leave_if_stopped(int signals) {
    for (struct heard heard; read(signals, &heard, sizeof heard) > 0;)
        if (heard.signal == SIGTERM) leave(0);
}

/* Relay data in one direction. EOF leaves the other direction open: a client may half-close and await the response. */
static void move(struct direction *one) {
    int is_full = one->begin < one->end;
    long count = is_full ? write(one->to, one->bytes + one->begin, one->end - one->begin)
                         : read(one->from, one->bytes, sizeof one->bytes);
    if (count == -EAGAIN || count == -EINTR) return;
    if (count <= 0) stop_sending(one->to), one->from = -1;
    else if (is_full) one->begin += count;
    else one->begin = 0, one->end = count;
}

static struct pollfd wait_of(const struct direction *one) {
    if (one->from < 0) return (struct pollfd){-1, 0, 0};
    return one->begin < one->end ? (struct pollfd){one->to, POLLOUT, 0} : (struct pollfd){one->from, POLLIN, 0};
}

[[noreturn]] static void relay(int client, char **route, int signals) {
    static struct direction both[2];
    int service = connect_to(number_in(route[1]), number_in(route[2]));
    if (service < 0) leave(1);
    both[0].from = both[1].to = client;
    both[1].from = both[0].to = service;
    for (int at = 0; at < 2; at++) never_block(both[at].from), send_at_once(both[at].from);
    while (both[0].from >= 0 || both[1].from >= 0) {
        struct pollfd waits[3] = {wait_of(&both[0]), wait_of(&both[1]), {signals, POLLIN, 0}};
        if (poll(waits, 3, -1) < 0) continue;
        if (waits[2].revents) leave_if_stopped(signals);
        for (int at = 0; at < 2; at++)
            if (waits[at].revents) move(&both[at]);
    }
    leave(0);
}

/* `waits` holds two listeners per route, followed by a free slot for the signal descriptor. */
[[noreturn]] static void serve(struct pollfd *waits, int count, char **words) {
    new_session();
    for (int fd = 0; fd < 3; fd++) close(fd), open("/dev/null", fd ? O_WRONLY : O_RDONLY);
    int signals = open_signals();
    waits[count] = (struct pollfd){signals, POLLIN, 0};
    for (;;) {
        if (poll(waits, count + 1, -1) < 0) continue;
        leave_if_stopped(signals);
        while (reap(nullptr) > 0);
        for (int at = 0; at < count; at++) {
            int client = waits[at].revents ? accept_link(waits[at].fd) : -1;
            if (client < 0) continue;
            if (!fork()) relay(client, words + at / 2 * ROUTE_WORDS, signals);
            close(client);
        }
    }
}

int forward(int count, char **words) {
    if (!count || count % ROUTE_WORDS) return 2;
    int listeners = count / ROUTE_WORDS * 2;
    struct pollfd waits[listeners + 1];
    for (int at = 0; at < listeners; at++) {
        const char *port = words[at / 2 * ROUTE_WORDS];
        int is_six = at % 2, listener = listen_on_loopback(number_in(port), is_six);
        if (listener < 0 && !is_six) {  /* many containers have no ::1 */
            SAY(2, "port ", port, ": ", error_text(-listener), "\n");
            return 1;
        }
        waits[at] = (struct pollfd){listener < 0 ? -1 : listener, POLLIN, 0};
    }
    block_signals();
    pid_t child = fork();
    if (!child) serve(waits, listeners, words);
    return child < 0;
}
