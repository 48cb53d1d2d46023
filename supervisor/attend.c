/* attend: execute the agent's requests ("orders") from standard input and respond on standard output. This is the
 * agent's only way into a container of a pod, and its way to write files into any container.
 *
 * A Kubernetes exec accepts no environment variables, user or directory, puts its arguments in a URL, and drops the
 * last output of its process. So all parameters arrive on standard input, and this process exits only when asked to.
 * Commands outlive it: they are detached, and any number of `attend` processes can follow their output files
 * ("spools").
 *
 * Requests and responses are frames: a letter, the payload length as four big-endian bytes, and the payload. Each
 * string in a payload ends with NUL. pistage/agent/runtimes/supervisor/frames.py defines the letters.
 *
 * In the oci runtime, this process serves one connection to `keep`. A disconnect is always detected there, so there
 * is no idle timeout. */

#include "supervisor.h"

#define HEAD 5
#define ORDER_BYTES_MAX (16 << 20)
#define IDLE_TENTHS 3000        /* an agent that is silent for this long is considered gone */
#define WAIT_MS_MAX 50
#define START_TENTHS 300        /* maximum time from creating a command's spool to its first process */

static char order[ORDER_BYTES_MAX + 1];

static struct {
    char key[64];               /* "" while no command is being followed */
    int files[2];
    unsigned long long offsets[2];
    unsigned since;
} followed;

static int is_told;             /* whether the end of the output has been reported */
static int file = -1;           /* the file that is being uploaded */
static char file_path[PATH_MAX];

static struct {                 /* requests that were read ahead */
    char bytes[262144];
    size_t begin, end;
} input;

#define ANSWER(kind, ...) \
    send_answer(kind, join(answer_payload(), ANSWER_BYTES_MAX, (const char *const[]){__VA_ARGS__, nullptr}))

static size_t receive(char *bytes, size_t most) {
    struct pollfd wait = {0, POLLIN, 0};
    long count = poll(&wait, 1, is_kept ? -1 : 100 * IDLE_TENTHS) ? read(0, bytes, most) : 0;
    if (count <= 0) leave(0);
    return count;
}

/* Wait for input, and return how many of the next `most` bytes are in the buffer. */
static size_t buffered(size_t most) {
    if (input.begin == input.end) input.begin = 0, input.end = receive(input.bytes, sizeof input.bytes);
    return input.end - input.begin < most ? input.end - input.begin : most;
}

/* Read `count` bytes. Input is read ahead only once files are being written: otherwise the bytes after a request may
 * be meant for the command that it starts. */
static void take(char *bytes, size_t count) {
    for (size_t more; count; bytes += more, count -= more) {
        if (file < 0) {
            more = receive(bytes, count);
            continue;
        }
        more = buffered(count);
        memcpy(bytes, input.bytes + input.begin, more);
        input.begin += more;
    }
}

/* Report an error and exit. Later requests are read and discarded, so that the agent can go on to read the error. */
[[noreturn]] static void fail(const char *what, const char *why) {
    ANSWER('E', what, ": ", why);
    for (struct pollfd wait = {0, POLLIN, 0}; poll(&wait, 1, 10000) && read(0, order, 65536) > 0;);
    leave(1);
}

static int checked(int result, const char *what) {
    if (result < 0) fail(what, error_text(-result));
    return result;
}

static const char *pinned(const char *path) {
    const char *result = path;
    checked(pin_parent(&result), path);
    return result;
}

/* --- commands --------------------------------------------------------------------------------------------- */

/* COUNT VARIABLE… KEY NONCE DIRECTORY INPUT WORD… */
static void start_command(size_t count, char **words, int (*begin)(char **)) {
    size_t own = number_in(words[0]), all = 0;
    if (count < own + 6) fail("a command", "it has no words");
    while (environ[all]) all++;
    char *variables[own + all + 1], **inherited = environ;
    memcpy(variables, words + 1, own * sizeof *words);
    all = own;
    for (char **one = inherited; *one; one++)
        if (!is_named(*one, words + 1, own)) variables[all++] = *one;
    variables[all] = nullptr;
    environ = variables;
    if (!begin(words + 1 + own)) fail(HOME, "its output cannot be kept there");
    environ = inherited;
}

static int run_attached(char **words) {
    int count = 0;
    while (words[count]) count++;
    leave(run(count, words));
}

/* KEY OFFSET OFFSET */
static void follow(char **words) {
    char path[256];
    JOIN(path, HOME "/", words[0]);
    if (!is_there(path)) {
        ANSWER('N', is_there(AGAIN) ? "restarted" : end_of_pod());
        return;
    }
    send_answer('B', 0);
    is_told = 0;
    JOIN(followed.key, words[0]);
    followed.since = tenths_since_boot();
    for (int at = 0; at < 2; at++) followed.files[at] = -1, followed.offsets[at] = number_in(words[1 + at]);
}

static int has_sent_output(int at) {
    if (followed.files[at] < 0) {
        followed.files[at] = open_spool(followed.key, at ? "err" : "out");
        skip_to(followed.files[at], followed.offsets[at]);
    }
    long count = read(followed.files[at], answer_payload(), ANSWER_BYTES_MAX);
    if (count > 0) send_answer('1' + at, count);
    return count > 0;
}

static int is_wrapper_gone(void) {
    static pid_t wrapper;
    if (!wrapper && !(wrapper = wrapper_of(followed.key))) return tenths_since_boot() - followed.since > START_TENTHS;
    return !is_alive(wrapper);
}

/* Send a byte periodically until the wrapper process exits. Used for a command that an earlier connection started. */
[[noreturn]] static void watch(const char *key) {
    JOIN(followed.key, key);
    followed.since = tenths_since_boot();
    tell_begun();
    while (!is_wrapper_gone() && write(1, "", 1) > 0) poll(nullptr, 0, WAIT_MS_MAX);
    leave(0);
}

/* Send more output, and return whether there was any. The end of the command is checked before reading, so that it
 * is reported only after all output that preceded it. */
static int has_told_more(void) {
    if (is_told) return 0;
    const char *end = is_there(EMPTY) ? end_of_pod() : nullptr;
    if (*followed.key && !end && !is_kept && is_there(AGAIN)) end = "restarted";
    int is_gone = *followed.key && !end && is_wrapper_gone() && !end_of_pod();
    if (*followed.key && has_sent_output(0) | has_sent_output(1)) return 1;
    if (end) ANSWER('O', end);
    if (is_gone) send_answer('G', 0);
    is_told = end || is_gone;
    return 0;
}

/* Signal the command from a child process: stopping may wait for processes to exit, and this one must keep serving. */
static void signal_command(char **words) {
    if (fork()) return;
    for (int fd = 0; fd < 3; fd++) close(fd);
    leave(tell(2, words));
}

/* --- requests --------------------------------------------------------------------------------------------- */

/* Hand the rest of the connection over to a file subcommand, a shell, a tunnel or a program. */
[[noreturn]] static void turn_to_verb(size_t count, char **words) {
    send_answer('V', 0);
    if (is_same(words[0], "shell")) leave(shell(0, nullptr));
    if (is_same(words[0], "list")) leave(list(count - 1, words + 1));
    if (is_same(words[0], "contents")) leave(contents(count - 1, words + 1));
    if (is_same(words[0], "tunnel")) leave(tunnel(0, nullptr));
    if (is_same(words[0], "feed")) leave(feed(count - 1, words + 1));
    if (is_same(words[0], "seed")) seed(count - 1, words + 1), SAY(1, "done"), leave(0);
    who(0, nullptr);
    tell_agent(1, "", 1);
    take(order, 1);
    leave(0);
}

/* Use the descriptor of the file that was just written, which saves two path lookups. Never follow a link. */
static void set_mode_and_time(const char *path, unsigned mode, long seconds, long nanoseconds) {
    struct file found;
    if (is_same(path, file_path)) change_open_mode_and_time(file, mode, seconds, nanoseconds);
    else if (!pin_parent(&path) && !describe(HERE, path, &found) && (found.mode & 0170000) != 0120000)
        change_mode(path, mode), change_time(path, seconds, nanoseconds);
}

static void carry_out(char kind, size_t count, char **words) {
    char digits[12];
    const char *why;
    switch (kind) {
    case 'P': ANSWER('C', digits_of(tenths_since_boot(), digits)); break;
    case 'L': extend_lease(number_in(words[0])); break;
    case 'K': end_pod("killed"); break;
    case 'I': make_directories(count, words); break;
    case 'U': if ((why = become_user(words[0]))) fail(words[0], why); break;
    case 'S':                   /* if the command may not start, a later `follow` reports the reason */
        if (is_kept || (!is_there(AGAIN) && has_lease())) start_command(count, words, run_detached);
        break;
    case 'E': start_command(count, words, run_attached); break;
    case 'R': start_command(count, words, run_kept), watch(words[1 + number_in(words[0])]);
    case 'Z': watch(words[0]);
    case 'F': follow(words); break;
    case 'T':                   /* a pod's leftover processes must be dead before the next response */
        if (!is_kept && !*words[1] && is_same(words[0], "KILL")) tell(2, words);
        else signal_command(words);
        break;
    case 'V': turn_to_verb(count, words);
    case 'D': checked(put_directory(pinned(words[0])), words[0]); break;
    case 'O': if (choose_owner(words[0])) fail(words[0], "its image has no such user or group"); break;
    case 'Y':
        checked(put_link(pinned(words[0]), words[1]), words[0]);
        if (count > 2) change_time(pinned(words[0]), number_in(words[2]), number_in(words[3]));
        break;
    case 'X': checked(remove_all(HERE, words[0], 0), words[0]); break;
    case 'W':
        close(file);
        JOIN(file_path, words[0]);
        file = checked(put_file(pinned(file_path)), file_path);
        break;
    case 'M': set_mode_and_time(words[0], number_in(words[1]), number_in(words[2]), number_in(words[3])); break;
    default: leave(0);
    }
}

/* Copy `count` bytes of input to the file that is being uploaded. */
static void append(size_t count) {
    for (size_t more; count; input.begin += more, count -= more) {
        more = buffered(count);
        checked(write_all(file, input.bytes + input.begin, more), file_path);
    }
}

static void take_order(void) {
    unsigned char head[HEAD];
    size_t length = 0, count = 0;
    take((char *)head, HEAD);
    for (int at = 1; at < HEAD; at++) length = length << 8 | head[at];
    if (length > ORDER_BYTES_MAX) fail("a command", error_text(7));
    if (*head == 'A') {
        append(length);
        return;
    }
    take(order, length);
    for (size_t at = 0; at < length; at++) count += !order[at];
    char *words[count + 5], *word = order;
    for (size_t at = 0; at < count; at++) words[at] = word, word += length_of(word) + 1;
    for (size_t at = count; at < count + 5; at++) words[at] = "";
    if (count && (*head == 'S' || *head == 'R' || *head == 'E')) words[count] = nullptr;
    carry_out(*head, count, words);
}

/* obey: execute a single request. With 'E', this is `run` with the arguments and variables on standard input.
 * Nothing starts unless the whole request arrives. */
int obey(int count, char **words) {
    (void)count, (void)words;
    take_order();
    return 0;
}

int attend(int count, char **words) {
    struct pollfd wait = {0, POLLIN, 0};
    (void)count, (void)words;
    if (!is_ready()) fail(HOME, "a step has removed what was there");
    set_umask(022);
    while (is_kept && !*followed.key) take_order();
    unsigned heard_at = tenths_since_boot();
    for (int wait_ms = 0; is_kept || tenths_since_boot() - heard_at < IDLE_TENTHS;) {
        int is_busy = poll(&wait, 1, wait_ms) > 0;
        if (is_busy) {
            do take_order(); while (input.begin < input.end);
            heard_at = tenths_since_boot();
        }
        is_busy |= has_told_more();
        wait_ms = is_busy ? 0 : wait_ms < WAIT_MS_MAX ? wait_ms + 1 + wait_ms / 4 : wait_ms;
        reap(nullptr);
    }
    return 0;
}

/* respond: `attend` for a slot of a channel, which behaves like a connection to `keep`. */
int respond(int count, char **words) {
    if (!is_ready()) fail(HOME, "a step has removed what was there");
    is_kept = 1;
    return attend(count, words);
}
