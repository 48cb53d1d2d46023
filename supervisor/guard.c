/* guard FD DEPTH WORD…: a command on the machine itself, that does not outlive its agent.
 *
 * Whatever the command starts stays below this process, however it detaches itself. On the socket FD the agent is told
 * how the start went and how the command ended, in lines: "0" or the cause's number, then the code with the usage. It
 * sends "T" to stop all of it and "K" to kill it; and if the agent itself is gone, the socket's end is a "K", too. The
 * command stands DEPTH below this process: between them may be what makes a sandbox.
 */

#include "supervisor.h"

static void report(int socket, int value) {
    char digits[12];
    SAY(socket, digits_of(value, digits), usage_text(), "\n");
}

/* Reads one order from the agent. Returns 1 after a kill, which the end of the socket also causes. */
static int is_last_order(int socket, int depth) {
    struct tree tree = {getpid(), depth, {0, 0}};
    char order;
    long count = read(socket, &order, 1);
    if (count == -EINTR || count == -EAGAIN) return 0;
    if (count == 1 && order == 'T') {
        if (fork()) return 0;
        stop_tree(&tree);
        leave(0);
    }
    kill_tree(&tree);
    return 1;
}

int guard(int count, char **words) {
    if (count < 3) return 2;
    int socket = number_in(words[0]), depth = number_in(words[1]), failure[2], cause = 0, status;
    block_signals();
    new_session();
    close_on_exec(socket);
    adopt_orphans();
    if (make_pipe(failure)) return 1;
    pid_t command = start(words + 2, NULL, "/dev/null", 1, 2, failure[1]);
    if (command < 0) cause = -command;
    for (int fd = 0; fd < 3; fd++) close(fd);   /* they are the command's, and end with it */
    close(failure[1]);
    if (command > 0 && read(failure[0], &cause, sizeof cause) <= 0) cause = 0;
    report(socket, cause);
    close(failure[0]);
    struct pollfd waits[2] = {{open_signals(), POLLIN, 0}, {socket, POLLIN, 0}};
    begin_usage();
    for (int is_killed = 0, code = -1, has_ended = 0;;) {
        struct heard heard;
        pid_t ended;
        while ((ended = reap(&status)) > 0)
            if (ended == command && !cause) code = code_of(status);
        /* The first process of a sandbox ends a moment after what made it, and has the usage of all in it. */
        int is_counted = ended < 0 || depth == 1 || is_killed || !is_measured();
        if (code >= 0 && !has_ended && is_counted) report(socket, code), has_ended = 1;
        if (ended < 0 || (is_killed && has_ended)) return 0;    /* what is left is not ours to kill */
        if (poll(waits, 2, has_ended ? -1 : watch_usage()) < 0) continue;
        while (read(waits[0].fd, &heard, sizeof heard) > 0);
        if (waits[1].revents) is_killed |= is_last_order(socket, depth);
        if (is_killed) waits[1].fd = -1;
    }
}
