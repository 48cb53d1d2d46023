/* Process trees: finding all processes of a command, and terminating or killing them.
 *
 * When the main process of a container, sandbox or wrapper exits, all the others are killed. A shell that does not
 * trap SIGTERM exits immediately, which would leave its child no time to save its work. So such a main process is
 * suspended until the others have exited, and only then receives SIGTERM. */

#include "supervisor.h"

#define LEFTOVER_TENTHS 2
#define FILTER_TENTHS 15

struct process {
    pid_t pid, parent;
    unsigned long long started;
    char state;
    char is_meant;
};

struct list {
    struct process *all;
    size_t count, room;
};

/* Ensure capacity for one more process. Returns 0 if out of memory. */
static int has_room(struct list *list) {
    if (list->count < list->room) return 1;
    size_t room = list->room ? 2 * list->room : 256;
    struct process *all = grow(list->all, list->count * sizeof *all, room * sizeof *all);
    if (!all) return 0;
    list->all = all;
    list->room = room;
    return 1;
}

static int described(const char *name, struct process *process) {
    char path[64], text[1024], *field = nullptr;
    JOIN(path, "/proc/", name, "/stat");
    read_text(path, text, sizeof text);
    for (char *at = text; *at; at++)
        if (*at == ')') field = at;             /* use the last one: the program name may contain ")" */
    if (!field) return 0;
    process->pid = number_in(name);
    process->state = field[2];
    process->parent = number_in(field + 4);
    process->is_meant = 0;
    for (int skipped = 0; skipped < 20 && field; skipped++) field = find(field + 1, " ");
    process->started = field ? number_in(field) : 0;
    return 1;
}

static void look(struct list *list) {
    static unsigned long long entries[4096];
    int directory = open("/proc", O_RDONLY | O_CLOEXEC);
    long size;
    list->count = 0;
    while ((size = list_directory(directory, entries, sizeof entries)) > 0)
        for (long at = 0; at < size;) {
            const struct entry *entry = (struct entry *)((char *)entries + at);
            at += entry->size;
            if (*entry->name < '0' || *entry->name > '9' || !has_room(list)) continue;
            list->count += described(entry->name, &list->all[list->count]);
        }
    close(directory);
}

static int is_spared(const struct tree *tree, pid_t pid) {
    return pid == getpid() || pid == tree->spared[0] || pid == tree->spared[1];
}

static pid_t first_child(const struct list *list, const struct tree *tree, pid_t parent) {
    const struct process *first = nullptr;
    for (size_t at = 0; at < list->count; at++) {
        const struct process *one = &list->all[at];
        if (one->parent != parent || is_spared(tree, one->pid)) continue;
        if (!first || one->started < first->started || (one->started == first->started && one->pid < first->pid))
            first = one;
    }
    return first ? first->pid : 0;
}

/* Find a process by binary search: /proc lists processes in PID order. */
static const struct process *process_of(const struct list *list, pid_t pid) {
    size_t low = 0, high = list->count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (list->all[middle].pid < pid) low = middle + 1;
        else high = middle;
    }
    return low < list->count && list->all[low].pid == pid ? &list->all[low] : nullptr;
}

/* Mark all descendants of `top`, including the orphans that it has adopted. */
static void mean_below(struct list *list, const struct tree *tree, pid_t top) {
    int has_more = 1;
    while (has_more) {
        has_more = 0;
        for (size_t at = 0; at < list->count; at++) {
            struct process *one = &list->all[at];
            if (one->is_meant || is_spared(tree, one->pid)) continue;
            const struct process *parent = process_of(list, one->parent);
            has_more |= one->is_meant = one->parent == top || (parent && parent->is_meant);
        }
    }
}

/* Check whether a bit is set in a hexadecimal number, skipping leading white space. */
static int has_bit(const char *text, int bit) {
    unsigned long long value = 0;
    while (*text == ' ' || *text == '\t') text++;
    for (; *text > ' '; text++) value = value << 4 | (*text <= '9' ? *text - '0' : *text - 'a' + 10);
    return value >> bit & 1;
}

/* Check whether SIGTERM is in one of a process's signal masks, such as "\nSigBlk:". */
static int has_term(pid_t pid, const char *mask) {
    char path[64], digits[12], text[4096], *found;
    JOIN(path, "/proc/", digits_of(pid, digits), "/status");
    read_text(path, text, sizeof text);
    return (found = find(text, mask)) && has_bit(found + 8, SIGTERM - 1);
}

/* Suspend a process, and return whether SIGTERM would kill it: the signal is not handled, ignored or blocked.
 *
 * A shell blocks all signals while it starts a program. On a busy machine, the program may be well under way before
 * the shell unblocks them. So a process that only blocks the signal is resumed briefly and checked again. */
static int stop_and_ends_by_term(pid_t pid) {
    for (int tries = 0;; tries++) {
        kill(pid, SIGSTOP);
        if (has_term(pid, "\nSigIgn:") || has_term(pid, "\nSigCgt:")) return 0;
        if (!has_term(pid, "\nSigBlk:")) return 1;
        if (tries == 20) return 0;
        kill(pid, SIGCONT);
        poll(nullptr, 0, 25);
    }
}

static int is_among(const struct list *list, const struct process *one) {
    for (size_t at = 0; at < list->count; at++)
        if (list->all[at].pid == one->pid && list->all[at].started == one->started) return 1;
    return 0;
}

static int is_beside(const struct process *one, pid_t command) {
    return one->is_meant && one->pid != command && one->state != 'Z' && one->state != 'X';
}

/* Suspend all descendants of `above` except the command, and add them to `held`. Repeat until a pass finds no new
 * process: from then on, none of them can fork. */
static void hold_still(struct list *list, struct list *held, const struct tree *tree, pid_t above, pid_t command) {
    for (int tries = 0, has_new = 1; has_new && tries < 20; tries++) {
        has_new = 0;
        look(list);
        mean_below(list, tree, above);
        for (size_t at = 0; at < list->count; at++) {
            const struct process *one = &list->all[at];
            if (!is_beside(one, command) || is_among(held, one) || !has_room(held)) continue;
            kill(one->pid, SIGSTOP);
            held->all[held->count++] = *one;
            has_new = 1;
        }
    }
}

/* Send SIGTERM to the command's current processes. Returns once the command itself has been signaled too.
 *
 * Processes that start afterwards get no signal, so that a trap handler can run cleanup commands. */
void stop_tree(const struct tree *tree) {
    struct list list = {0}, told = {0};
    pid_t command = tree->root, above = tree->root;
    look(&list);
    for (int depth = 0; depth < tree->depth; depth++) {
        above = command;
        if (!(command = first_child(&list, tree, above))) return;
    }
    int is_held = command != 1 && stop_and_ends_by_term(command);
    hold_still(&list, &told, tree, above, command);
    for (size_t at = 0; at < told.count; at++) kill(told.all[at].pid, SIGTERM);
    /* Resume children first, so that no shell sees a stopped child. */
    for (size_t at = told.count; at--;) kill(told.all[at].pid, SIGCONT);
    for (int wait_ms = 5, are_left = is_held; are_left; wait_ms = wait_ms < 80 ? 2 * wait_ms : wait_ms) {
        are_left = 0;
        look(&list);
        mean_below(&list, tree, above);
        for (size_t at = 0; at < list.count; at++) are_left |= is_beside(&list.all[at], command);
        if (are_left) poll(nullptr, 0, wait_ms);
    }
    kill(command, SIGTERM);
    kill(command, SIGCONT);
}

/* Send SIGKILL to all descendants of the root, repeating until no killable process remains. */
void kill_tree(const struct tree *tree) {
    struct list list = {0};
    for (int tries = 0, are_left = 1; are_left && tries < 200; tries++) {
        if (tries) poll(nullptr, 0, tries < 10 ? 1 : 20);
        are_left = 0;
        look(&list);
        mean_below(&list, tree, tree->root);
        for (size_t at = 0; at < list.count; at++) {
            struct process *one = &list.all[at];
            if (one->is_meant && one->state != 'Z' && one->state != 'X') are_left |= !kill(one->pid, SIGKILL);
        }
    }
}

static int reads_pipe(pid_t pid) {
    char path[64], digits[12];
    unsigned owner, mode;
    JOIN(path, "/proc/", digits_of(pid, digits), "/fd/0");
    return !owner_and_mode(path, &owner, &mode) && (mode & 0170000) == 0010000;
}

/* Check whether to wait for the processes that a command has left below this one. It exited at `ended_at`.
 *
 * A filter such as `tee` reads a pipe, and gets time to pass on the rest. Any other process gets a moment only, in which
 * a filter that has just been forked connects to its pipe. pistage/agent/runtimes/common/filter_wait.sh has the same
 * rule. */
int may_print_more(unsigned ended_at) {
    static struct list list;
    struct tree tree = {getpid(), 1, {0, 0}};
    unsigned waited = tenths_since_boot() - ended_at;
    pid_t ended;
    while ((ended = reap(nullptr)) > 0);
    if (ended < 0 || waited > FILTER_TENTHS) return 0;
    if (waited <= LEFTOVER_TENTHS) return 1;
    look(&list);
    mean_below(&list, &tree, tree.root);
    for (size_t at = 0; at < list.count; at++)
        if (list.all[at].is_meant && reads_pipe(list.all[at].pid)) return 1;
    return 0;
}

/* Check whether a process exists and has not exited. A channel that hangs leaves its children as zombies. */
int is_alive(pid_t pid) {
    char digits[12];
    struct process process;
    return described(digits_of(pid, digits), &process) && process.state != 'Z' && process.state != 'X';
}

/* Return the number of OOM kills in this container, or -1 if it is unknown. A container that shares the host's
 * cgroup namespace finds its own cgroup below the root. */
long kills_for_memory(void) {
    char group[512], below[600];
    size_t length = read_text("/proc/self/cgroup", group, sizeof group);
    if (length) group[length - 1] = 0;
    JOIN(below, "/sys/fs/cgroup", begins_with(group, "0::") ? group + 3 : "", "/memory.events");
    const char *files[] = {"/sys/fs/cgroup/memory.events", "/sys/fs/cgroup/memory/memory.oom_control", below};
    for (int at = 0; at < 3; at++) {
        char text[1024] = "\n", *found;
        if (read_text(files[at], text + 1, sizeof text - 1) && (found = find(text, "\noom_kill ")))
            return number_in(found + 10);
    }
    return -1;
}

/* clear: exit with 0 once a container has only process 1, the channel and this process. The channel kills the rest. */
int clear(int count, char **words) {
    struct list list = {0};
    (void)count, (void)words;
    for (int tries = 0; tries < 100 && is_there(READY); tries++) {
        look(&list);
        if (list.count == 3) return kills_for_memory() > 0;     /* files in memory may still fill the container */
        poll(nullptr, 0, tries < 10 ? 1 : 20);
    }
    return 1;
}
