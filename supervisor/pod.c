/* hold: process 1 of each container of a Kubernetes pod. It enforces the pod's lease, and stops all commands when
 * the pod ends.
 *
 * Pods keep running on a node that is cut off from the network, and cannot be stopped from outside. So commands may
 * run only until a deadline on the node's own clock, which the agent keeps extending. A pod ends permanently when
 * its lease expires, when it is killed, or when Kubernetes stops it. */

#include "supervisor.h"

#define LEASE POD "/lease"      /* the deadline in tenths of a second since boot; empty until the first lease */
#define LOOK_MS 100
#define LINGER_TENTHS 600       /* how long the output files remain readable after the pod ends */

static unsigned lease_end(void) {
    unsigned until = 0;
    int file = open(LEASE, O_RDONLY | O_CLOEXEC);
    read(file, &until, sizeof until);
    close(file);
    return until;
}

static int has_expired(void) {
    unsigned until = lease_end();
    return until && tenths_since_boot() >= until;
}

static void mark(const char *path) {
    close(open(path, O_WRONLY | O_CREAT | O_CLOEXEC));
}

/* Return the reason why the pod has ended, or nullptr if it has not. */
const char *end_of_pod(void) {
    if (is_there(POD "/stopped")) return "stopped";
    if (is_there(POD "/killed")) return "killed";
    return is_there(POD "/expired") || has_expired() ? "expired" : nullptr;
}

void end_pod(const char *why) {
    char path[64];
    JOIN(path, POD "/", why);
    mark(path);
}

int has_lease(void) {
    return lease_end() && !end_of_pod();
}

void extend_lease(unsigned until) {
    if (end_of_pod() || until <= lease_end()) return;
    int file = open(LEASE, O_WRONLY | O_CLOEXEC);
    write_all(file, (const char *)&until, sizeof until);
    close(file);
}

/* Wait briefly, and return whether Kubernetes has sent its stop signal. The image can configure any signal for this. */
static int is_told_to_stop(int signals) {
    struct pollfd wait = {signals, POLLIN, 0};
    struct heard heard;
    int is_told = 0;
    poll(&wait, 1, LOOK_MS);
    while (read(signals, &heard, sizeof heard) > 0) is_told |= heard.signal == SIGTERM || !heard.sender;
    return is_told;
}

static int has_children(void) {
    pid_t ended;
    while ((ended = reap(nullptr)) > 0);
    return !ended;
}

int hold(int count, char **words) {
    static const struct tree all = {1, 0, {0, 0}};
    (void)count, (void)words;
    if (getpid() != 1) return 2;        /* otherwise it would kill processes outside its container */
    block_signals();
    int signals = open_signals(), is_stopped = 0;
    if (is_there(READY)) mark(AGAIN);
    make_directory(HOME "/home");
    mark(LEASE);
    change_mode(LEASE, 0666);
    mark(READY);
    for (unsigned empty_at = 0;;) {
        if (is_told_to_stop(signals) && !is_stopped) {
            is_stopped = 1;
            if (!end_of_pod()) end_pod("stopped");
            stop_tree(&all);
        }
        if (has_expired()) end_pod("expired");
        if (is_there(POD "/expired") || is_there(POD "/killed")) {
            if (has_children()) kill_tree(&all);
        }
        if (has_children() || !end_of_pod()) continue;
        if (!empty_at) mark(EMPTY), empty_at = tenths_since_boot();
        int is_attended = !kill(-1, 0);
        if ((is_stopped && !is_attended) || tenths_since_boot() - empty_at > LINGER_TENTHS) return 0;
    }
}
