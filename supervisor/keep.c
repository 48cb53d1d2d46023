/* keep: process 1 of a container in the oci runtime. It forks one `attend` process per connection to its socket.
 *
 * The agent creates the listening socket and passes it as descriptor 3; it has no path in the container. Steps
 * cannot trace this process or take the socket from it, so a step that does not run as root cannot send requests. */

#include "supervisor.h"

#define LISTENER 3

static void serve(int signals) {
    int link = accept_link(LISTENER);
    if (link < 0) return;
    if (!fork()) {              /* if fork fails, the agent sees a closed connection */
        for (int fd = 0; fd < 3; fd++) copy_fd(link, fd);
        close(link), close(signals), close(LISTENER);
        leave(attend(0, nullptr));
    }
    close(link);
}

int keep(int count, char **words) {
    (void)count, (void)words;
    if (getpid() != 1) return 2;
    is_kept = 1;
    forbid_tracing();
    block_signals();
    never_block(LISTENER);
    for (int fd = 0; fd < 3; fd++) close(fd), open("/dev/null", fd ? O_WRONLY : O_RDONLY);
    close(open(READY, O_WRONLY | O_CREAT | O_CLOEXEC));
    struct pollfd waits[2] = {{open_signals(), POLLIN, 0}, {LISTENER, POLLIN, 0}};
    for (struct heard heard;;) {
        if (poll(waits, 2, -1) < 0) continue;
        while (read(waits[0].fd, &heard, sizeof heard) > 0)
            /* When process 1 exits, the kernel kills all other processes. */
            if (heard.signal == SIGTERM && !heard.sender && !heard.code) return 0;
        while (reap(nullptr) > 0);
        if (waits[1].revents) serve(waits[0].fd);
    }
}
