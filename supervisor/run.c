/* run KEY NONCE DIRECTORY INPUT WORD…: run a command in a container that several steps share.
 *
 * Container engines do not store the output of an exec. So each stream is written to a file in the container (the
 * "spool"), and then to the exec's own stream, which the agent reads. When the command has exited, its filters have
 * had their time (`may_print_more`), and the output up to that point has been consumed, a trailer is written to both
 * streams. It holds the nonce, the exit code, whether an OOM kill occurred in the meantime, whether the summary is
 * blank, and the resource usage. Later output from leftover processes is discarded.
 *
 * In a pod, the command is detached: there are no exec streams, and the files are the only copy of the output. So
 * the trailer is written only if the files are complete, and never for a command that exited because its pod ended.
 *
 * Under `keep`, the agent reads the files from outside the container, and receives one byte for each appended chunk. */

#include "supervisor.h"

#define NOT_BEGUN 125
#define LATE_BYTES_MAX 1048576  /* more than a chain of filters holds in its pipes and buffers */

enum { KILLS_UNKNOWN = 3, HAS_KILLED, HAS_NOT_KILLED };         /* exit codes of `oom` */

struct stream {
    int from, file, to;         /* the command's pipe, the spool, the exec's stream; -1 once closed */
    int left;                   /* unread bytes that the command wrote before it exited */
    int is_told;                /* whether the trailer has been queued */
    size_t begin, end;          /* range of `bytes` that is still to be forwarded */
    char bytes[65536];
};

static char trailer[128];       /* empty until the command exits */
static int is_ending;           /* whether the command has exited, and the trailer waits for its filters */
static size_t late_bytes;       /* output since the command exited */
static int is_detached;
static int is_main;             /* whether process 1 holds the pipes, which then never end */

static void store(struct stream *stream, size_t count) {
    if (write_all(stream->file, stream->bytes, count) && (is_detached || is_kept)) leave(NOT_BEGUN);
    stream->begin = 0;
    stream->end = stream->to < 0 ? 0 : is_kept && count ? 1 : count;
}

static void take(struct stream *stream) {
    size_t most = sizeof stream->bytes;
    if (*trailer && (size_t)stream->left < most) most = stream->left;
    long count = read(stream->from, stream->bytes, most);
    if (count < 0) return;
    if (!count) close_once(&stream->from), stream->left = 0;
    late_bytes += is_ending ? count : 0;
    stream->left -= *trailer ? count : 0;
    store(stream, count);
}

static void pass_on(struct stream *stream) {
    long count = write(stream->to, stream->bytes + stream->begin, stream->end - stream->begin);
    if (count >= 0) stream->begin += count;
    else if (count != -EAGAIN && count != -EINTR) stream->begin = stream->end;    /* no reader */
}

static void tell_end(struct stream *stream) {
    store(stream, JOIN(stream->bytes, trailer));
    stream->is_told = 1;
    if (is_main) close_once(&stream->from);
}

/* oom KEY: report whether an OOM kill occurred since a command started. Used if its wrapper wrote no trailer. */
int oom(int count, char **words) {
    char path[256], before[16];
    JOIN(path, HOME "/", count ? words[0] : "", "/kills");
    if (!read_text(path, before, sizeof before)) return KILLS_UNKNOWN;
    return kills_for_memory() > (long)number_in(before) ? HAS_KILLED : HAS_NOT_KILLED;
}

static int open_pipe(const char *of_init, int ends[2]) {
    if (!is_main || (ends[0] = open(of_init, O_RDONLY | O_CLOEXEC)) < 0) return make_pipe(ends);
    return (ends[1] = open(of_init, O_WRONLY | O_CLOEXEC)) < 0;
}

/* Create the command's spool directory, files and pipes. Returns 0 on failure, for example if the directory already
 * exists or the container does not become ready. */
static int has_spool(const char *key, struct stream streams[2]) {
    char path[256], main_key[64];
    if (!is_ready()) return 0;
    is_main = read_text(MAIN, main_key, sizeof main_key) && is_same(main_key, key);
    JOIN(path, HOME "/", key);
    if (make_directory(path)) return 0;
    for (int at = 0; at < 2; at++) {
        int ends[2];
        JOIN(path, HOME "/", key, at ? "/err" : "/out");
        streams[at].file = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC);
        if (open_pipe(at ? "/proc/1/fd/2" : "/proc/1/fd/1", ends)) return 0;
        streams[at].from = ends[0];
        streams[at].to = ends[1];       /* the pipe's write end, until the command inherits it */
    }
    return 1;
}

static void note_number(const char *key, const char *name, unsigned number) {
    char path[256], digits[12];
    JOIN(path, HOME "/", key, name);
    int file = open(path, O_WRONLY | O_CREAT | O_CLOEXEC);
    SAY(file, digits_of(number, digits), "\n");
    close(file);
}

/* Handle signals and reap children. Returns whether the command itself has exited. */
static int has_ended(int signals, pid_t command, struct stream streams[2], int *status) {
    struct heard heard;
    int has_ended = 0, one;
    while (read(signals, &heard, sizeof heard) > 0)
        if (heard.signal == SIGUSR1)         /* the exec's streams have no reader: write only to the spool */
            for (int at = 0; at < 2; at++) close_once(&streams[at].to), streams[at].begin = streams[at].end;
    for (pid_t ended; (ended = reap(&one)) > 0;)
        if (ended == command) *status = one, has_ended = 1;
    return has_ended;
}

/* Return ":blank" if the command has a $PISTAGE_SUMMARY that is missing or empty. The agent then need not read it. */
static const char *summary_text(void) {
    for (char **one = environ; *one; one++) {
        if (!begins_with(*one, "PISTAGE_SUMMARY=")) continue;
        char byte;
        int file = open(*one + 16, O_RDONLY | O_NONBLOCK | O_NOFOLLOW | O_CLOEXEC);
        int is_blank = file == -ENOENT || (file >= 0 && !read(file, &byte, 1));
        close_once(&file);
        return is_blank ? ":blank" : "";
    }
    return "";
}

static void note_end(const char *nonce, int code, int is_for_memory, struct stream streams[2]) {
    char digits[12];
    JOIN(trailer, "\1", nonce, ":", digits_of(code, digits), is_for_memory ? ":oom" : "", summary_text(), usage_text(),
         "\n");
    for (int at = 0; at < 2; at++)
        if (streams[at].from >= 0) streams[at].left = bytes_waiting(streams[at].from);
}

/* Set `wait` to the stream's next event. Returns 0 once the stream is finished. */
static int is_open(struct stream *stream, struct pollfd *wait) {
    if (*trailer && !stream->left && !stream->is_told && stream->begin == stream->end) tell_end(stream);
    int is_full = stream->begin < stream->end;
    if (stream->is_told && !is_full) close_once(&stream->to);
    *wait = (struct pollfd){is_full ? stream->to : stream->from, is_full ? POLLOUT : POLLIN, 0};
    return is_full || stream->from >= 0 || !stream->is_told;
}

static void serve(struct stream *stream) {
    static char rest[65536];
    if (stream->begin < stream->end) pass_on(stream);
    else if (!stream->is_told) take(stream);
    else if (read(stream->from, rest, sizeof rest) <= 0) close_once(&stream->from);
}

/* Relay output until both trailers are sent and all leftover processes have closed the command's streams. */
static int see_through(pid_t command, int signals, const char *nonce, long kills, struct stream streams[2]) {
    struct pollfd waits[3] = {{signals, POLLIN, 0}};
    int status = 0, is_void = 0;
    unsigned ended_at = 0;
    begin_usage();
    while (is_open(&streams[0], &waits[1]) | is_open(&streams[1], &waits[2])) {
        int events = poll(waits, 3, *trailer ? -1 : is_ending ? FILTER_POLL_MS : watch_usage());
        if (events < 0) continue;
        int is_held_up = !events && (streams[0].begin < streams[0].end || streams[1].begin < streams[1].end);
        /* A slow agent must not use up the time of the filters. */
        if (is_ending && is_held_up && late_bytes < LATE_BYTES_MAX) ended_at = tenths_since_boot();
        for (int at = 0; at < 2; at++)
            if (waits[1 + at].revents) serve(&streams[at]);
        if (waits[0].revents && has_ended(signals, command, streams, &status)) {
            is_void = is_detached && end_of_pod();
            is_ending = !is_void;
            ended_at = tenths_since_boot();
        }
        int are_closed = streams[0].from < 0 && streams[1].from < 0;
        if (is_ending && (are_closed || !may_print_more(ended_at))) {
            is_ending = 0;
            note_end(nonce, code_of(status), kills_for_memory() > kills, streams);
        }
        if (is_void && are_closed) break;
    }
    return code_of(status);
}

static int run_with(char **words, struct stream streams[2]) {
    block_signals();
    int signals = open_signals();
    adopt_orphans();
    raise_open_files();
    long kills = kills_for_memory();    /* before the command starts, because it may be killed at once */
    note_number(words[0], "/pid", getpid());
    if (kills >= 0) note_number(words[0], "/kills", kills);
    pid_t command = start(words + 4, words[2], words[3], streams[0].to, streams[1].to, -1);
    if (command < 0) return NOT_BEGUN;
    if (is_kept) tell_begun();
    for (int at = 0; at < 2; at++) {
        close(streams[at].to);
        streams[at].to = is_detached ? -1 : 1 + at;
        never_block(1 + at);
    }
    return see_through(command, signals, words[1], kills, streams);
}

int run(int count, char **words) {
    static struct stream streams[2];
    return count < 5 || !has_spool(words[0], streams) ? NOT_BEGUN : run_with(words, streams);
}

/* Become the command's wrapper process, and never return. Returns 1 instead if the command was already started, and
 * 0 if it cannot be started. */
int run_kept(char **words) {
    static struct stream streams[2];
    char path[256];
    if (has_spool(words[0], streams)) {
        close(0), open("/dev/null", O_RDONLY);
        leave(run_with(words, streams));
    }
    JOIN(path, HOME "/", words[0]);
    return is_there(path);
}

/* Start the command's wrapper as a child of the container's process 1, unless the command was already started.
 * Returns 0 if it cannot be started. */
int run_detached(char **words) {
    static struct stream streams[2];
    char path[256];
    JOIN(path, HOME "/", words[0]);
    if (!has_spool(words[0], streams)) return is_there(path);
    if (!fork()) {
        pid_t between = getpid();
        if (fork()) leave(0);
        is_detached = 1;
        new_session();
        for (int fd = 0; fd < 3; fd++) close(fd), open("/dev/null", fd ? O_WRONLY : O_RDONLY);
        /* Ending a pod first records the reason, then kills the descendants of process 1. After reparenting, this
         * process is therefore either killed or sees that the pod has ended. */
        while (getppid() == between) poll(nullptr, 0, 1);
        leave(has_lease() ? run_with(words, streams) : NOT_BEGUN);
    }
    for (int at = 0; at < 2; at++) close(streams[at].file), close(streams[at].from), close(streams[at].to);
    return 1;
}
