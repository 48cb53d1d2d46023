/* Support for a container that several steps share: its init process, its users, and the output files ("spools") and
 * processes of its commands. */

#include "supervisor.h"

#define NOTHING_RUNS 3
#define READY_WAITS 3000        /* number of 10 ms waits */
#define FILE_BYTES_MAX 262144
#define GROUPS_MAX 256

/* In a file such as /etc/passwd, return field `wanted` of the line whose field `at` equals `value`, or nullptr. */
static const char *field_of(const char *file, int at, const char *value, int wanted) {
    static char text[FILE_BYTES_MAX];
    read_text(file, text, sizeof text);
    for (char *next = text; *next;) {
        char *fields[7] = {next};
        for (int count = 1; *next && *next != '\n'; next++) {
            if (*next != ':') continue;
            *next = 0;
            if (count < 7) fields[count++] = next + 1;
        }
        if (*next) *next++ = 0;
        if (fields[at] && fields[wanted] && is_same(fields[at], value)) return fields[wanted];
    }
    return nullptr;
}

static int is_number(const char *text) {
    const char *end = text;
    while (*end >= '0' && *end <= '9') end++;
    return end > text && !*end;
}

/* Resolve USER[:GROUP] in this image, as container engines do. Returns 0 if the user or group does not exist. */
int has_found(const char *name, unsigned *user, unsigned *group) {
    char text[64];
    const char *id;
    JOIN(text, name);
    char *colon = find(text, ":");
    if (colon) *colon = 0;
    int is_id = is_number(text);
    if (!is_id && !(id = field_of("/etc/passwd", 0, text, 2))) return 0;
    *user = number_in(is_id ? text : id);
    id = field_of("/etc/passwd", is_id ? 2 : 0, text, 3);
    *group = id ? number_in(id) : 0;
    if (!colon) return 1;
    if (!is_number(colon + 1) && !(id = field_of("/etc/group", 0, colon + 1, 2))) return 0;
    *group = number_in(is_number(colon + 1) ? colon + 1 : id);
    return 1;
}

/* Collect the groups that list the user as a member. Returns their number. */
static int groups_of(const char *name, unsigned groups[GROUPS_MAX]) {
    static char text[FILE_BYTES_MAX];
    int count = 0, field = 0;
    unsigned group = 0;
    read_text("/etc/group", text, sizeof text);
    for (char *word = text, *at = text, after = 1; after; at++) {
        if ((after = *at) && after != ':' && after != ',' && after != '\n') continue;
        *at = 0;
        if (field == 2) group = number_in(word);
        if (field == 3 && is_same(word, name) && count < GROUPS_MAX) groups[count++] = group;
        field = after == '\n' ? 0 : field + (after == ':');
        word = at + 1;
    }
    return count;
}

/* Change HOME from root's home directory to the user's. A different value that the image sets is left unchanged. */
static void move_home(const char *id) {
    static char variable[PATH_MAX];
    const char *home = field_of("/etc/passwd", 2, "0", 5);
    JOIN(variable, "HOME=", home ? home : "/");
    for (char **one = environ; *one; one++) {
        if (!is_same(*one, variable)) continue;
        home = field_of("/etc/passwd", 2, id, 5);
        JOIN(variable, "HOME=", home ? home : "/");
        *one = variable;
        return;
    }
}

/* Switch from root to USER[:GROUP] of this image, as container engines do. Returns an error message, or nullptr. */
const char *become_user(const char *name) {
    char digits[12], known[64];
    unsigned user, group, groups[1 + GROUPS_MAX];
    if (!has_found(name, &user, &group)) return "its image has no such user or group";
    const char *id = digits_of(user, digits), *listed = field_of("/etc/passwd", 2, id, 0);
    JOIN(known, listed ? listed : "");
    move_home(id);
    groups[0] = group;          /* also a supplementary group, so that a setgid program cannot drop it */
    int error = change_user(user, group, groups, 1 + (*known && !find(name, ":") ? groups_of(known, groups + 1) : 0));
    return error ? error_text(-error) : nullptr;
}

/* Create a directory and its parents. Returns 1 if the directory itself was created. */
int has_made(const char *directory) {
    char path[4096];
    JOIN(path, directory);
    for (char *at = path + 1; *path && *at; at++)
        if (*at == '/') {
            *at = 0;
            make_directory(path);
            *at = '/';
        }
    return !make_directory(path);
}

/* Check whether a directory is as the engine creates it: owned by root and not writable by others. */
static int is_closed(const char *directory) {
    unsigned owner, mode;
    return !owner_and_mode(directory, &owner, &mode) && (mode & 0170000) == 0040000 && !owner && !(mode & 2);
}

/* OWNER DIRECTORY… -- OWN…: create each DIRECTORY, and make the new ones writable for the steps' users. The OWN
 * directories belong to the run; they are made writable if only root can write to them so far.
 *
 * OWNER is "" if all steps run as root, the user if there is exactly one, and "*" if there are several. A directory
 * with the prefix "=" becomes writable only for the single user, if there is one. The sticky bit is never set,
 * because a step may replace the files of an earlier step. */
void make_directories(int count, char **words) {
    int are_own = 0;
    unsigned user = 0, group = 0;
    int is_found = count && *words[0] && has_found(words[0], &user, &group);
    for (int at = 1; at < count; at++) {
        if (is_same(words[at], "--")) {
            are_own = 1;
            continue;
        }
        int is_private = *words[at] == '=';
        const char *directory = words[at] + is_private;
        int is_ours = are_own ? is_closed(directory) : has_made(directory);
        if (!is_ours || !*words[0]) continue;
        if (is_found) change_owner(directory, user, group);
        change_mode(directory, is_found && is_private ? 0755 : 0777);
    }
}

/* Replace stdout and stderr with the pipes of the command `key`, so that its log includes writes to /proc/1/fd. */
static void hold_pipes(const char *key) {
    for (int fd = 1, ends[2]; fd < 3; fd++) {
        if (make_pipe(ends)) leave(1);
        copy_fd(ends[1], fd), close(ends[1]);
    }
    int file = open(MAIN, O_WRONLY | O_CREAT | O_CLOEXEC);
    SAY(file, key);
    close(file);
}

/* init [--main KEY] OWNER DIRECTORY… -- OWN…: create the directories, then reap the orphaned processes of steps. */
int init(int count, char **words) {
    int heard = 0;
    block_signals();
    set_umask(0);
    if (count > 2 && is_same(words[0], "--main")) {
        if (getpid() == 1 && !*words[2]) hold_pipes(words[1]);      /* only root can open them */
        count -= 2, words += 2;
    }
    make_directories(count, words);
    close(open(READY, O_WRONLY | O_CREAT | O_CLOEXEC));
    for (; heard != SIGTERM && heard != SIGINT; heard = next_signal())
        while (reap(nullptr) > 0);
    return 0;
}

/* Wait until the container's directories have been created. Returns 0 on timeout. */
int is_ready(void) {
    for (int waits = 0; !is_kept && !is_there(READY); waits++) {
        if (waits == READY_WAITS) return 0;
        poll(nullptr, 0, 10);
    }
    return 1;
}

/* Read a command's `pid` file: the PID of its wrapper and, if an older agent started it, the PIDs of two helpers. */
static int pids_of(const char *key, pid_t pids[3]) {
    char path[256], text[64];
    const char *at = text;
    JOIN(path, HOME "/", key, "/pid");
    read_text(path, text, sizeof text);
    for (int index = 0; index < 3; index++) pids[index] = next_number(&at);
    return pids[0] > 0;
}

/* Return the PID of the wrapper process that runs a command, or 0 if it has not been recorded yet. */
pid_t wrapper_of(const char *key) {
    pid_t pids[3];
    return pids_of(key, pids) ? pids[0] : 0;
}

/* Open a command's spool file. No symbolic link is followed, because the command's user owns the directory and the
 * caller may be root. */
int open_spool(const char *key, const char *name) {
    char path[256];
    JOIN(path, HOME "/", key);
    int directory = open_below(HERE, path);
    if (directory < 0) return directory;
    int file = open_file_below(directory, name);
    close(directory);
    return file;
}

/* drain KEY: keep a command from blocking on the streams of its exec after the agent has stopped reading them.
 *
 * Must run as the command's user. The helpers that older agents started keep writing to these streams, so their
 * output is read and discarded. */
int drain(int count, char **words) {
    static char bytes[65536];
    pid_t pids[3];
    if (!count || !pids_of(words[0], pids)) return NOTHING_RUNS;
    if (!pids[2]) kill(pids[0], SIGUSR1);
    for (int at = 1; at < 3 && pids[2]; at++) {
        char path[64], digits[12];
        JOIN(path, "/proc/", digits_of(pids[at], digits), "/fd/1");
        int from = open(path, O_RDONLY);
        if (from < 0 || fork()) continue;
        for (int fd = 0; fd < 3; fd++) close(fd);
        while (read(from, bytes, sizeof bytes) > 0);
        leave(0);
    }
    return 0;
}

/* tell SIGNAL KEY: send TERM or KILL to every process of a command. KEY is "" if the command has its own container,
 * and "init" if that container also has an init process above the command. */
int tell(int count, char **words) {
    struct tree tree = {1, 1, {0, 0}};
    pid_t pids[3];
    if (count < 2) return 2;
    if (!*words[1]) tree.depth = 0;
    else if (!is_same(words[1], "init")) {
        if (!pids_of(words[1], pids)) return NOTHING_RUNS;
        tree = (struct tree){pids[0], 1, {pids[1], pids[2]}};
    }
    if (is_same(words[0], "KILL")) kill_tree(&tree);
    else stop_tree(&tree);
    return 0;
}
