/* Starting a command in a child process: its working directory, its streams, and a shell-like search of PATH. */

#include "supervisor.h"

#define SIGNAL_MAX 64

/* Exec the program at `path`. Like a shell, run a script without an interpreter line with /bin/sh. Returns the error
 * number on failure. */
static int become(char *path, char **words) {
    int cause = -execve(path, words, environ);
    if (cause != ENOEXEC) return cause;
    size_t count = 0;
    while (words[count]) count++;
    char *shell[count + 2];
    shell[0] = "/bin/sh";
    shell[1] = path;
    for (size_t at = 1; at <= count; at++) shell[at + 1] = words[at];
    execve(shell[0], shell, environ);
    return ENOEXEC;
}

/* Exec the command, searching the PATH of its own environment. Returns the error number on failure. */
int turn_into(char **words) {
    const char *at = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    int worst = ENOENT;
    if (find(words[0], "/")) return become(words[0], words);
    for (char **one = environ; *one; one++)
        if (begins_with(*one, "PATH=")) at = *one + 5;
    while (*words[0]) {
        char path[4096];
        size_t length = 0;
        while (at[length] && at[length] != ':') length++;
        if (length + length_of(words[0]) + 2 <= sizeof path) {
            for (size_t index = 0; index < length; index++) path[index] = at[index];
            join(path + length, sizeof path - length, (const char *const[]){length ? "/" : "./", words[0], nullptr});
            int cause = become(path, words);
            if (cause != ENOENT && cause != ENOTDIR) worst = cause;
        }
        if (!at[length]) break;
        at += length + 1;
    }
    return worst;
}

/* Report why the command could not start, and exit. The report goes to the `failure` pipe if there is one, and
 * otherwise to the command's error output. */
[[noreturn]] static void give_up(int cause, int failure, int errors, const char *what) {
    if (failure >= 0) write_all(failure, (char *)&cause, sizeof cause);
    else SAY(errors, what, ": ", error_text(cause), "\n");
    leave(cause == ENOENT ? 127 : 126);
}

/* Move a script from the variable PISTAGE_FD9 to a file in memory, which has no size limit. If that fails, the shell
 * reads the variable. See pistage/agent/runtimes/common/script_files.py. */
static void move_script_to_file(void) {
    static const char name[] = "PISTAGE_FD9=";
    char **one = environ;
    while (*one && !begins_with(*one, name)) one++;
    int file = *one ? create_in_memory() : -1;
    if (file < 0) return;
    const char *text = *one + length_of(name);
    if (write_all(file, text, length_of(text))) {
        close(file);
        return;
    }
    if (file != SCRIPT_FD) copy_fd(file, SCRIPT_FD), close(file);
    for (; *one; one++) one[0] = one[1];
}

/* Start the command in its own session, so that signals to its process group do not reach the supervisor. The
 * command is killed if this process dies. */
pid_t start(char **words, const char *directory, const char *input, int output, int errors, int failure) {
    pid_t above = getpid(), child = fork();
    if (child) return child;
    end_with_parent();
    if (getppid() != above) leave(1);
    new_session();
    int error = directory ? change_directory(directory) : 0;
    if (error) give_up(-error, failure, errors, directory);
    int from = open(input, O_RDONLY);
    if (from < 0 && !is_same(input, "/dev/null")) give_up(-from, failure, errors, input);
    if (from > 0) copy_fd(from, 0);
    if (from > 2) close(from);
    copy_fd(output, 1);
    copy_fd(errors, 2);
    if (output > 2) close(output);
    if (errors > 2) close(errors);
    move_script_to_file();
    /* An ignored signal stays ignored across exec, so a command would inherit it from whatever started the agent. */
    for (int signal = 1; signal <= SIGNAL_MAX; signal++) reset_signal(signal);
    unblock_signals();
    give_up(turn_into(words), failure, 2, words[0]);
}

/* Convert a wait status to an exit code as a shell does: 128 plus the signal (low bits), or else the high bits. */
int code_of(int status) {
    return status & 127 ? 128 + (status & 127) : status >> 8 & 255;
}

/* feed FILE WORD…: exec a command with FILE as its standard input, and a high limit of open files. */
int feed(int count, char **words) {
    if (count < 2) return 2;
    words[count] = nullptr;        /* `attend` pads its words with empty strings instead */
    raise_open_files();
    int from = open(words[0], O_RDONLY);
    if (from > 0) copy_fd(from, 0), close(from);
    int cause = from < 0 ? -from : turn_into(words + 1);
    if (from < 0) SAY(2, words[0], ": ", error_text(cause), "\n");
    else SAY(2, "[pistage] exec ", words[1], " failed: ", error_text(cause), "\n");      /* read by docker/inits.py */
    return cause == ENOENT ? 127 : 126;
}
