/* guard FD DEPTH WORD…: run a command on the host, and ensure that it does not outlive the agent.
 *
 * Every process that the command starts remains a descendant of this one, even if it daemonizes. Two lines are
 * written to the agent on the socket FD: the result of the start ("0" or an error number), then the exit code with
 * the resource usage. The agent sends "T" to terminate all processes and "K" to kill them. If the agent dies, the
 * closed socket counts as "K". The command runs DEPTH levels below this process; the processes in between may set up
 * a sandbox. If standard input is a regular file, the command inherits it as its script, at SCRIPT_FD. */

#include "supervisor.h"

static void report(int socket, int value) {
    char digits[12];
    SAY(socket, digits_of(value, digits), usage_text(), "\n");
}

/* Read one request from the agent. Returns 1 after a kill, which a closed socket also triggers. */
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

/* Move a script from standard input to its descriptor, and return whether there is one. */
static int has_script(int *socket) {
    struct file input;
    if (describe(0, "", &input) || (input.mode & 0170000) != 0100000) return 0;
    if (*socket == SCRIPT_FD) copy_fd(SCRIPT_FD, ++*socket);
    copy_fd(0, SCRIPT_FD);
    return 1;
}

int guard(int count, char **words) {
    if (count < 3) return 2;
    int socket = number_in(words[0]), depth = number_in(words[1]), failure[2], cause = 0, status;
    int is_script = has_script(&socket);
    unsigned ended_at = 0;
    block_signals();
    new_session();
    close_on_exec(socket);
    adopt_orphans();
    if (make_pipe(failure)) return 1;
    pid_t command = start(words + 2, nullptr, "/dev/null", 1, 2, failure[1]);
    if (command < 0) cause = -command;
    for (int fd = 0; fd < 3; fd++) close(fd);   /* the command's streams must close when it exits */
    if (is_script) close(SCRIPT_FD);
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
            if (ended == command && !cause) code = code_of(status), ended_at = tenths_since_boot();
        /* A sandbox's first process exits just after its creator, and carries the usage of the whole sandbox. */
        int is_counted = ended < 0 || depth == 1 || is_killed || !is_measured();
        int is_ending = code >= 0 && !has_ended && depth == 1 && !is_killed && may_print_more(ended_at);
        if (code >= 0 && !has_ended && is_counted && !is_ending) report(socket, code), has_ended = 1;
        if (ended < 0 || (is_killed && has_ended)) return 0;    /* any survivors cannot be killed by this user */
        if (poll(waits, 2, has_ended ? -1 : is_ending ? FILTER_POLL_MS : watch_usage()) < 0) continue;
        while (read(waits[0].fd, &heard, sizeof heard) > 0);
        if (waits[1].revents) is_killed |= is_last_order(socket, depth);
        if (is_killed) waits[1].fd = -1;
    }
}
