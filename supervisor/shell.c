/* shell: run a user's debugging command in a step's environment, with a terminal or three pipes. All processes that
 * the command starts are killed when it exits.
 *
 * Runtimes only transport bytes to and from this process. The bytes are frames, as in attend.c;
 * pistage/wire/shells.py defines the letters. Requests ("orders") are always read, even while other I/O is blocked,
 * because the peer never sends more input than the window allows. So a disconnect or a silent peer is always
 * detected. */

#include "supervisor.h"

#define HEAD 5
#define ORDER_BYTES_MAX (4 << 20)
#define WINDOW_BYTES (256 << 10)        /* maximum input that the command has not yet read */
#define SILENCE_TENTHS 900
#define LOOK_MS 250
#define START_WORDS 5

static char order[ORDER_BYTES_MAX + 1];

static struct {
    char bytes[HEAD + 65536];
    size_t begin, end;                  /* range of `bytes` that is still to be sent */
} answer;

static struct {
    char bytes[WINDOW_BYTES];           /* ring buffer */
    size_t begin, count;
    unsigned taken;                     /* bytes consumed but not yet acknowledged */
    int to, is_over;
} input;

static int outputs[2] = {-1, -1}, terminal = -1;
static int is_pinged, code = -1;

static void kill_all(void) {
    struct tree tree = {getpid(), 0, {0, 0}};
    kill_tree(&tree);
    while (reap(nullptr) > 0);
}

[[noreturn]] static void end(void) {
    kill_all();
    leave(0);
}

/* --- frames ----------------------------------------------------------------------------------------------- */

static void begin_answer(char kind, size_t length) {
    answer.bytes[0] = kind;
    for (int at = 1; at < HEAD; at++) answer.bytes[at] = length >> 8 * (HEAD - 1 - at);
    answer.begin = 0;
    answer.end = HEAD + length;
}

#define ANSWER(kind, ...) \
    begin_answer(kind, join(answer.bytes + HEAD, sizeof answer.bytes - HEAD, (const char *const[]){__VA_ARGS__, nullptr}))

static void send_more(void) {
    long count = write(1, answer.bytes + answer.begin, answer.end - answer.begin);
    if (count >= 0) answer.begin += count;
    else if (count != -EAGAIN && count != -EINTR) end();
}

static void take(char *bytes, size_t count) {
    struct pollfd wait = {0, POLLIN, 0};
    while (count) {
        long more = poll(&wait, 1, 100 * SILENCE_TENTHS) ? read(0, bytes, count) : 0;
        if (more == -EAGAIN || more == -EINTR) continue;
        if (more <= 0) end();
        bytes += more;
        count -= more;
    }
}

/* Read the next request into `order`, and return its letter. */
static char take_order(size_t *length) {
    unsigned char head[HEAD];
    take((char *)head, HEAD);
    *length = 0;
    for (int at = 1; at < HEAD; at++) *length = *length << 8 | head[at];
    if (*length > ORDER_BYTES_MAX) end();
    take(order, *length);
    order[*length] = 0;
    return *head;
}

/* Report an error, then wait for the request to quit, because a Kubernetes exec drops its process's last output. */
[[noreturn]] static void fail(const char *what, const char *why) {
    size_t length;
    ANSWER('E', what, *what ? ": " : "", why);
    write_all(1, answer.bytes, answer.end);
    while (take_order(&length) != 'Q');
    end();
}

/* --- startup ---------------------------------------------------------------------------------------------- */

/* Add environment variables, replacing inherited ones of the same name. */
static void add_variables(char **own, size_t count) {
    size_t all = 0;
    while (environ[all]) all++;
    char **variables = grow(own, count * sizeof *own, (count + all + 1) * sizeof *own);
    if (!variables) fail("its variables", error_text(12));
    all = count;
    for (char **one = environ; *one; one++)
        if (!is_named(*one, own, count)) variables[all++] = *one;
    variables[all] = nullptr;
    environ = variables;
}

/* Create the command's three standard streams, and store the command's ends in `theirs`. */
static void make_streams(int has_terminal, int theirs[3]) {
    if (has_terminal) {
        char path[32], digits[12];
        unsigned number = 0;
        if ((terminal = open_terminal(&number)) < 0) fail("no terminal can be made there", error_text(-terminal));
        JOIN(path, "/dev/pts/", digits_of(number, digits));
        theirs[0] = theirs[1] = theirs[2] = open(path, O_RDWR | O_NOCTTY | O_CLOEXEC);
        if (theirs[0] < 0) fail(path, error_text(-theirs[0]));
        never_block(input.to = outputs[0] = terminal);
        return;
    }
    for (int at = 0; at < 3; at++) {
        int ends[2], error = make_pipe(ends);
        if (error) fail("a pipe", error_text(-error));
        theirs[at] = ends[at > 0];
        never_block(*(at ? &outputs[at - 1] : &input.to) = ends[!at]);
    }
}

/* Exec the command or, if none is given, the best available shell. Writes to `failure` if there is no shell. */
[[noreturn]] static void become_command(char **words, const int theirs[3], int failure) {
    static char *shells[][2] = {{"bash"}, {"sh"}, {"/bin/sh"}};
    end_with_parent();
    new_session();
    if (terminal >= 0) take_terminal(theirs[0]);
    for (int fd = 0; fd < 3; fd++) copy_fd(theirs[fd], fd);
    /* A background agent ignores some signals, and children inherit that. */
    for (int signal = 1; signal < 32; signal++) reset_signal(signal);
    unblock_signals();
    if (*words) {
        int cause = turn_into(words);
        SAY(2, *words, ": ", error_text(cause), "\n");
        leave(cause == ENOENT ? 127 : 126);
    }
    for (size_t at = 0; at < sizeof shells / sizeof *shells; at++) turn_into(shells[at]);
    write_all(failure, "", 1);
    leave(127);
}

/* DIRECTORY TERMINAL ROWS COLUMNS COUNT VARIABLE… WORD… */
static pid_t start_command(size_t length) {
    size_t count = 0;
    int theirs[3], failure[2], error;
    for (size_t at = 0; at < length; at++) count += !order[at];
    char **words = grow(nullptr, 0, (count + 1) * sizeof *words), *word = order;
    if (!words || count < START_WORDS) end();
    for (size_t at = 0; at < count; at++) words[at] = word, word += length_of(word) + 1;
    words[count] = nullptr;
    size_t own = number_in(words[4]);
    if (own > count - START_WORDS) end();
    if ((error = change_directory(words[0]))) fail(words[0], error_text(-error));
    add_variables(words + START_WORDS, own);
    make_streams(*words[1], theirs);
    if (terminal >= 0) resize_terminal(terminal, number_in(words[2]), number_in(words[3]));
    pid_t command = (error = make_pipe(failure)) ? error : fork();
    if (command < 0) fail("a process", error_text(-command));
    if (!command) become_command(words + START_WORDS + own, theirs, failure[1]);
    for (int at = 0; at < (terminal >= 0 ? 1 : 3); at++) close(theirs[at]);
    close(failure[1]);
    if (read(failure[0], order, 1) > 0) fail("", "there is neither bash nor sh: name a program of the image after --");
    close(failure[0]);
    return command;
}

/* --- while it runs ---------------------------------------------------------------------------------------- */

static void carry_out_order(void) {
    size_t length;
    unsigned rows;
    const char *text = order;
    switch (take_order(&length)) {
    case 'I':
        if (length > WINDOW_BYTES - input.count) end();
        for (size_t at = 0; at < length; at++) input.bytes[(input.begin + input.count++) % WINDOW_BYTES] = order[at];
        break;
    case 'Z': input.is_over = 1; break;
    case 'P': is_pinged = 1; break;
    case 'R':
        rows = next_number(&text);
        if (terminal >= 0) resize_terminal(terminal, rows, next_number(&text));
        break;
    default: end();
    }
}

/* Write buffered input to the command. Input is discarded once the command has closed its end. */
static void pass_input(int is_wanted) {
    size_t most = WINDOW_BYTES - input.begin < input.count ? WINDOW_BYTES - input.begin : input.count;
    long count = write(input.to, input.bytes + input.begin, most);
    if (is_wanted && (count == -EINTR || count == -EAGAIN)) return;
    if (count < 0) count = most;
    input.begin = (input.begin + count) % WINDOW_BYTES;
    input.count -= count;
    input.taken += count;
}

/* Read from the two output streams in turn. After the command has exited, an empty stream counts as finished. */
static int has_output(void) {
    static int at;
    for (int tries = 0; tries < 2; tries++) {
        if (outputs[at = !at] < 0) continue;
        long count = read(outputs[at], answer.bytes + HEAD, sizeof answer.bytes - HEAD);
        if (count > 0) return begin_answer('1' + at, count), 1;
        if (count == -EINTR || (count == -EAGAIN && code < 0)) continue;
        if (outputs[at] == terminal) outputs[at] = -1;  /* closing it would send the command SIGHUP */
        else close_once(&outputs[at]);
    }
    return 0;
}

static void choose_answer(void) {
    static int is_end_told;
    char digits[12];
    if (is_pinged) {
        is_pinged = 0;
        begin_answer('P', 0);
    } else if (input.taken) {
        ANSWER('T', digits_of(input.taken, digits));
        input.taken = 0;
    } else if (!has_output() && code >= 0 && outputs[0] < 0 && outputs[1] < 0 && !is_end_told) {
        is_end_told = 1;
        ANSWER('X', digits_of(code, digits));
    }
}

static void hear_signals(int signals, pid_t command) {
    struct heard heard;
    int status;
    while (read(signals, &heard, sizeof heard) > 0)
        if (heard.signal == SIGTERM) end();
    for (pid_t ended; (ended = reap(&status)) > 0;)
        if (ended == command) code = code_of(status), kill_all();
}

int shell(int count, char **words) {
    size_t length;
    (void)count, (void)words;
    block_signals();
    new_session();
    adopt_orphans();
    raise_open_files();
    int signals = open_signals();
    if (take_order(&length) != 'S') return 2;
    pid_t command = start_command(length);
    never_block(1);
    begin_answer('B', 0);
    for (unsigned heard_at = tenths_since_boot(); tenths_since_boot() - heard_at < SILENCE_TENTHS && !end_of_pod();) {
        if (input.is_over && !input.count && terminal < 0) close_once(&input.to);
        if (answer.begin == answer.end) choose_answer();
        int is_sending = answer.begin < answer.end;
        struct pollfd waits[] = {
            {0, POLLIN, 0}, {signals, POLLIN, 0}, {is_sending ? 1 : -1, POLLOUT, 0},
            {input.count ? input.to : -1, POLLOUT, 0},
            {is_sending ? -1 : outputs[0], POLLIN, 0}, {is_sending ? -1 : outputs[1], POLLIN, 0},
        };
        if (poll(waits, sizeof waits / sizeof *waits, LOOK_MS) <= 0) continue;
        if (waits[0].revents) carry_out_order(), heard_at = tenths_since_boot();
        if (waits[1].revents) hear_signals(signals, command);
        if (waits[2].revents) send_more();
        if (waits[3].revents) pass_input(waits[3].revents & POLLOUT);
    }
    end();
}
