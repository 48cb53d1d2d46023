/* Listing and reading a container's files, so that the agent can save some of them.
 *
 * A container may have neither a shell nor tar. Paths are absolute, and symbolic links below them are never
 * followed. */

#include "supervisor.h"

#define FAILED 1
#define HAS_CHANGED 4
#define GROWING 1000000000      /* replaces the nanoseconds of a file that may grow; only its start is read */
#define DEPTH_MAX 500           /* each level keeps a descriptor open */

static char said[65536];        /* output buffer: the engine sends one message per write */
static size_t said_length;

static void flush(void) {
    if (said_length) tell_agent(1, said, said_length);
    said_length = 0;
}

static void tell_bytes(const char *bytes, size_t count) {
    if (count > sizeof said) count = sizeof said;       /* only a home directory path can be longer */
    if (said_length + count > sizeof said) flush();
    memcpy(said + said_length, bytes, count);
    said_length += count;
}

/* Flush and wait for the reader, because an engine discards undelivered output soon after a process exits. */
static void wait_for_reader(void) {
    char word;
    flush();
    while (read(0, &word, 1) == -EINTR);
}

/* Print a number in hexadecimal, because some processors cannot divide 64-bit numbers. */
static void tell_number(unsigned long long value, char after) {
    char text[24], *at = text + sizeof text;
    *--at = after;
    do *--at = "0123456789abcdef"[value & 15]; while (value >>= 4);
    tell_bytes(at, text + sizeof text - at);
}

/* Print one record: MODE SIZE SECONDS NANOSECONDS,INODE,USER,GROUP,CTIME_SECONDS,CTIME_NANOSECONDS PATH, followed by
 * the target if the file is a symbolic link. The path and the target each end with NUL. */
static void tell_file(int directory, const char *name, const char *path, const struct file *file) {
    static char target[4097];
    tell_number(file->mode, ' ');
    tell_number(file->size, ' ');
    tell_number(file->seconds < 0 ? 0 : file->seconds, ' ');
    tell_number(file->nanoseconds, ',');
    tell_number(file->inode, ',');
    tell_number(file->user, ',');
    tell_number(file->group, ',');
    tell_number(file->ctime_seconds, ',');
    tell_number(file->ctime_nanoseconds, ' ');
    tell_bytes(path, length_of(path) + 1);
    if ((file->mode & 0170000) != 0120000) return;
    long length = read_link(directory, name, target, sizeof target - 1);
    target[length > 0 ? length : 0] = 0;
    tell_bytes(target, length_of(target) + 1);
}

/* Print a record for everything below a directory. `path` holds the directory's path and has space to append to it. */
static void tell_below(int directory, char *path, size_t length, int depth) {
    unsigned long long entries[1024];
    for (long size; (size = list_directory(directory, entries, sizeof entries)) > 0;)
        for (long at = 0; at < size;) {
            const struct entry *entry = (struct entry *)((char *)entries + at);
            const char *name = entry->name;
            struct file file;
            at += entry->size;
            if (is_same(name, ".") || is_same(name, "..") || length + length_of(name) + 2 > PATH_MAX) continue;
            if (describe(directory, name, &file)) continue;         /* deleted in the meantime */
            path[length] = '/';
            memcpy(path + length + 1, name, length_of(name) + 1);
            tell_file(directory, name, path, &file);
            if ((file.mode & 0170000) != 0040000 || depth == DEPTH_MAX) continue;
            int below = open_below(directory, name);
            /* A record with mode 0 marks the directory as unreadable, so it is not saved. */
            if (below == -EACCES) tell_file(directory, name, path, &(struct file){0});
            if (below < 0) continue;
            tell_below(below, path, length + 1 + length_of(name), depth + 1);
            close(below);
        }
}

/* list HOW PATH…: print a record for each PATH that exists and, if HOW is "all", for everything below it. A single
 * NUL ends the list. */
int list(int count, char **words) {
    static char path[PATH_MAX + 1];
    struct file file;
    for (int at = 1; at < count; at++) {
        size_t length = JOIN(path, words[at]);
        if (describe(HERE, path, &file)) continue;
        tell_file(HERE, path, path, &file);
        if (!is_same(words[0], "all") || (file.mode & 0170000) != 0040000) continue;
        int directory = open_below(HERE, path);
        if (directory == -EACCES) tell_file(HERE, path, path, &(struct file){0});
        if (directory < 0) continue;
        tell_below(directory, path, is_same(path, "/") ? 0 : length, 0);
        close(directory);
    }
    tell_bytes("", 1);
    wait_for_reader();
    return 0;
}

static int is_as_found(int fd, const struct file *found) {
    struct file file;
    if (describe(fd, "", &file)) return 0;
    if (found->nanoseconds == GROWING) return file.size >= found->size;
    return file.size == found->size && file.seconds == found->seconds && file.nanoseconds == found->nanoseconds;
}

/* Print exactly as many bytes as the file had when it was listed. Returns 0 if the file has changed. */
static int has_told_content(int fd, const struct file *found) {
    static char bytes[65536];
    for (unsigned long long left = found->size; left;) {
        long count = read(fd, bytes, left < sizeof bytes ? left : sizeof bytes);
        if (count <= 0) return 0;
        tell_bytes(bytes, count);
        left -= count;
    }
    return is_as_found(fd, found);
}

/* contents LIST: print the contents of the files named in the file LIST, concatenated, and delete LIST.
 *
 * LIST has one NUL-terminated row per file: SIZE SECONDS NANOSECONDS PATH. If a file has changed since it was
 * listed, print its path on standard error and exit with 4. */
int contents(int count, char **words) {
    static char rows[2 * PATH_MAX + 128];
    int list = count ? open(words[0], O_RDONLY | O_CLOEXEC) : -1;
    if (list < 0) return FAILED;
    remove_file(words[0]);
    for (size_t begin = 0, end = 0;;) {
        size_t stop = begin;
        while (stop < end && rows[stop]) stop++;
        if (stop == end) {                                          /* no complete row is buffered */
            for (size_t at = begin; at < end; at++) rows[at - begin] = rows[at];
            end -= begin, begin = 0;
            long more = read(list, rows + end, sizeof rows - end);
            if (more <= 0) break;
            end += more;
            continue;
        }
        const char *at = rows + begin;
        struct file found = {0};
        found.size = next_number(&at), found.seconds = next_number(&at), found.nanoseconds = next_number(&at);
        const char *path = at + 1;
        int fd = open(path, O_RDONLY | O_NONBLOCK | O_CLOEXEC | O_NOFOLLOW);
        if (fd < 0 || !is_as_found(fd, &found) || !has_told_content(fd, &found)) {
            flush();
            tell_agent(2, path, length_of(path));
            wait_for_reader();
            return HAS_CHANGED;
        }
        close(fd);
        begin = stop + 1;
    }
    wait_for_reader();
    return 0;
}

/* who: wait for the container's directories, then print this process's user ID, group ID and home directory. */
int who(int count, char **words) {
    (void)count, (void)words;
    if (!is_ready()) return FAILED;
    tell_number(getuid(), ' ');
    tell_number(getgid(), ' ');
    for (char **one = environ; *one; one++)
        if (begins_with(*one, "HOME=")) {
            tell_bytes(*one + 5, length_of(*one + 5));
            break;
        }
    flush();
    return 0;
}
