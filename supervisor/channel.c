/* channel [SECONDS]: run many programs for the agent, and carry their standard streams over this process's own.
 *
 * Each frame starts with a kind, the number of a slot and a 32-bit value. pistage/agent/runtimes/supervisor/channel.py
 * describes the kinds. Each direction of a slot has its own window, so a slow reader never blocks the other slots.
 * The subcommand exits with 0 when its input ends, and with 2 after an invalid frame. The programs outlive it.
 * It also exits after SECONDS without input, because a Kubernetes node may never close an abandoned exec. */

#include "supervisor.h"

#define HEAD 6
#define SLOTS_MAX 64
#define WORDS_MAX 255
#define INPUT_WINDOW 2097152
#define CHUNK_MAX 65536
#define FRAME_COST 128          /* credit that an output frame uses besides its data */
#define CREDIT_MAX (1u << 30)
#define UNKNOWN_USER 4096       /* above all error numbers */
#define INVALID 2
#define START 3                 /* the pipe after the standard streams, which reports the result of the start */
#define PIPES 4
#define PAGE_MAX 65536
#define BULK_PIPE_BYTES 1048576

static struct slot {
    int is_open, fds[PIPES];    /* our ends of the pipes; -1 once closed */
    pid_t pid;                  /* 0 once it has exited */
    int code;                   /* -1 unless an exit code is still to be sent */
    unsigned credit;
    char *input;                /* ring buffer */
    size_t begin, count, used;  /* the range that is still to be written, and the end of all that was ever stored */
} slots[SLOTS_MAX];

static char frame[HEAD + CHUNK_MAX + 1];

static size_t smaller(size_t one, size_t other) { return one < other ? one : other; }

static unsigned idle_tenths, heard_at;

/* Return the timeout for `poll`, or exit if the agent has been silent for too long. */
static int timeout_ms(void) {
    if (!idle_tenths) return -1;
    unsigned silent = tenths_since_boot() - heard_at;
    if (silent >= idle_tenths) leave(0);
    return 100 * (idle_tenths - silent);
}

/* Read `count` bytes from stdin (0), or write them to stdout (1). */
static void transfer(int fd, char *bytes, size_t count) {
    while (count) {
        long done = fd ? write(fd, bytes, count) : read(fd, bytes, count);
        if (done == -EAGAIN || done == -EINTR) poll(&(struct pollfd){fd, fd ? POLLOUT : POLLIN, 0}, 1, timeout_ms());
        else if (done <= 0) leave(0);
        else bytes += done, count -= done;
        if (idle_tenths && !fd && done > 0) heard_at = tenths_since_boot();
    }
}

static void send_frame(char kind, const struct slot *slot, unsigned value, size_t length) {
    frame[0] = kind, frame[1] = slot - slots;
    for (int at = 2; at < HEAD; at++) frame[at] = value >> 8 * (HEAD - 1 - at);
    frame[HEAD + length] = 0;
    transfer(1, frame, HEAD + length + 1);
}

static void receive_input(struct slot *slot, size_t count) {
    if (count > INPUT_WINDOW - slot->count) leave(INVALID);
    if (!slot->count) slot->begin = 0;
    /* Each write is confirmed, so a small pipe would wake the agent and the engine far more often. */
    if (slot->is_open && count > CHUNK_MAX && slot->used <= CHUNK_MAX) resize_pipe(slot->fds[0], BULK_PIPE_BYTES);
    for (size_t more; count; count -= more, slot->count += more) {
        size_t end = (slot->begin + slot->count) % INPUT_WINDOW;
        transfer(0, slot->input + end, more = smaller(count, INPUT_WINDOW - end));
        if (end + more > slot->used) slot->used = end + more;
    }
}

/* USER PROGRAM WORD…: exec the program. Returns the error number on failure. */
static int become_program(char **words) {
    unsigned user, group;
    new_session();
    if (*words[0] && !has_found(words[0], &user, &group)) return UNKNOWN_USER;
    if (*words[0] && become_user(words[0])) return EPERM;
    reset_signal(SIGPIPE);
    unblock_signals();
    return -execve(words[1], words + 1, environ);
}

static void close_pipes(struct slot *slot) {
    for (int at = 0; slot->is_open && at < PIPES; at++) close_once(&slot->fds[at]);
}

static void report_start(struct slot *slot, int error) {
    if (!error) read(slot->fds[START], &error, sizeof error);
    close_once(&slot->fds[START]);
    if (error) slot->pid = 0, slot->code = -1;
    send_frame('O', slot, error, 0);
}

/* Start a program without waiting for it: the child may be stopped, or block while it looks up its user. */
static void start_program(struct slot *slot, char **words) {
    int ends[PIPES][2], error = 0;
    for (int at = 0; at < PIPES; at++) {
        ends[at][0] = ends[at][1] = -1;
        if (!error) error = -make_pipe(ends[at]);
        never_block(slot->fds[at] = ends[at][!at]);
    }
    if (!(slot->pid = error ? -error : fork())) {
        for (int at = 0; at < SLOTS_MAX; at++) close_pipes(&slots[at]);
        for (int at = 0; at < START; at++) copy_fd(ends[at][at > 0], at);
        error = become_program(words);
        write_all(ends[START][1], (char *)&error, sizeof error);
        leave(126);
    }
    for (int at = 0; at < PIPES; at++) close(ends[at][at > 0]);
    if (slot->pid < 0) report_start(slot, -slot->pid);
}

static void open_slot(struct slot *slot, size_t length) {
    char *words[WORDS_MAX + 1];
    size_t count = 0;
    if (!slot->input && !(slot->input = grow("", 0, INPUT_WINDOW + PAGE_MAX))) leave(1);
    slot->input += -(size_t)slot->input % PAGE_MAX;
    receive_input(slot, length);
    if (!length || slot->input[length - 1]) leave(INVALID);
    for (char *word = slot->input; word < slot->input + length; word += length_of(word) + 1) {
        if (count == WORDS_MAX) leave(INVALID);
        words[count++] = word;
    }
    if (count < 2) leave(INVALID);
    words[count] = nullptr;
    /* No fork escapes this call, which spares only the caller and process 1. Only in a container is there no parent. */
    if (count == 3 && is_same(words[2], "clear") && !getppid() && is_there(READY)) kill(-1, SIGKILL);
    slot->is_open = 1, slot->code = -1, slot->count = slot->credit = 0;
    start_program(slot, words);
}

static void close_slot(struct slot *slot) {
    close_pipes(slot);
    if (!discard_pages(slot->input, INPUT_WINDOW)) slot->used = 0;      /* they count against the steps' limit */
    while (slot->used) slot->input[--slot->used] = 0;   /* the input may have had secrets */
    slot->is_open = slot->pid = slot->count = 0;
    send_frame('C', slot, 0, 0);
}

static void take_frame(void) {
    unsigned char head[HEAD];
    transfer(0, (char *)head, HEAD);
    unsigned value = (unsigned)head[2] << 24 | head[3] << 16 | head[4] << 8 | head[5];
    if (head[1] >= SLOTS_MAX) leave(INVALID);
    struct slot *slot = &slots[head[1]];
    if (*head == 'P') send_frame('P', slot, 0, 0);
    else if (*head == 'O' && !slot->is_open) open_slot(slot, value);
    else if (*head == '0' && slot->is_open) receive_input(slot, value);
    else if (*head == 'A' && slot->is_open && value <= CREDIT_MAX - slot->credit) slot->credit += value;
    else if (*head == 'C' && slot->is_open) close_slot(slot);
    else leave(INVALID);
}

/* Write buffered input to the program. Input is discarded once the program has closed its end. */
static void pass_input(struct slot *slot) {
    long count = write(slot->fds[0], slot->input + slot->begin, smaller(slot->count, INPUT_WINDOW - slot->begin));
    if (count == -EAGAIN) return;
    if (count < 0) count = slot->count;
    slot->begin = (slot->begin + count) % INPUT_WINDOW;
    slot->count -= count;
    send_frame('A', slot, count, 0);
}

/* Output waits until the credit suffices for both streams, so that neither can starve the other. */
static int has_credit(const struct slot *slot) { return slot->credit >= 2 * (CHUNK_MAX + FRAME_COST); }

static void pass_output(struct slot *slot, int stream) {
    long count = read(slot->fds[stream], frame + HEAD, CHUNK_MAX);
    if (count > 0) slot->credit -= count + FRAME_COST, send_frame('0' + stream, slot, count, count);
    else if (count != -EAGAIN) close_once(&slot->fds[stream]);
}

static void serve_slot(struct slot *slot, const struct pollfd waits[PIPES]) {
    if (waits[START].revents) report_start(slot, 0);
    if (waits[0].revents) pass_input(slot);
    for (int stream = 1; stream < 3; stream++)
        if (waits[stream].revents) pass_output(slot, stream);
    if (slot->code >= 0 && slot->fds[1] < 0 && slot->fds[2] < 0) send_frame('X', slot, slot->code, 0), slot->code = -1;
}

static void reap_programs(int signals) {
    int status;
    for (struct heard heard; read(signals, &heard, sizeof heard) > 0;);
    for (pid_t ended; (ended = reap(&status)) > 0;)
        for (struct slot *slot = slots; slot < slots + SLOTS_MAX; slot++)
            if (slot->pid == ended) slot->pid = 0, slot->code = code_of(status);
}

int channel(int count, char **words) {
    if (count) idle_tenths = 10 * number_in(words[0]), heard_at = tenths_since_boot(), never_block(0), never_block(1);
    forbid_tracing();
    block_signals();
    static struct pollfd waits[2 + PIPES * SLOTS_MAX];
    waits[0] = (struct pollfd){0, POLLIN, 0};
    waits[1] = (struct pollfd){open_signals(), POLLIN, 0};
    for (;;) {
        struct pollfd *next = waits + 2;
        for (struct slot *slot = slots; slot < slots + SLOTS_MAX; slot++)
            for (int at = 0; slot->is_open && at < PIPES; at++) {
                int is_wanted = slot->fds[START] >= 0 ? at == START : at ? has_credit(slot) : slot->count > 0;
                *next++ = (struct pollfd){is_wanted ? slot->fds[at] : -1, at ? POLLIN : POLLOUT, 0};
            }
        int result = poll(waits, next - waits, timeout_ms());
        if (result == -EINTR) continue;
        if (result < 0) return 1;
        if (waits[1].revents) reap_programs(waits[1].fd);
        next = waits + 2;
        for (struct slot *slot = slots; slot < slots + SLOTS_MAX; slot++)
            if (slot->is_open) serve_slot(slot, next), next += PIPES;
        if (waits[0].revents) take_frame();
    }
}
