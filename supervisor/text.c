/* Helpers for strings, numbers and small files. */

#include "supervisor.h"

size_t length_of(const char *text) {
    size_t length = 0;
    while (text[length]) length++;
    return length;
}

int is_same(const char *text, const char *other) {
    while (*text && *text == *other) text++, other++;
    return *text == *other;
}

int begins_with(const char *text, const char *part) {
    while (*part)
        if (*text++ != *part++) return 0;
    return 1;
}

/* Return the first occurrence of `part` in `text`, or nullptr. */
char *find(const char *text, const char *part) {
    for (; *text; text++)
        if (begins_with(text, part)) return (char *)text;
    return nullptr;
}

/* Check whether `among` has a variable with the name of `variable`. Each has the form NAME=VALUE. */
int is_named(const char *variable, char **among, size_t count) {
    for (size_t at = 0; at < count; at++) {
        const char *one = variable, *other = among[at];
        while (*one && *one != '=' && *one == *other) one++, other++;
        if (*one == '=' && *other == '=') return 1;
    }
    return 0;
}

char *digits_of(unsigned value, char text[12]) {
    char *at = text + 11;
    *at = 0;
    do *--at = '0' + value % 10; while (value /= 10);
    return at;
}

/* Skip white space, parse a decimal number, and advance `*text` past it. Returns 0 if there is no number. */
unsigned long long next_number(const char **text) {
    unsigned long long value = 0;
    while (**text == ' ' || **text == '\n') ++*text;
    for (; **text >= '0' && **text <= '9'; ++*text) value = 10 * value + **text - '0';
    return value;
}

unsigned long long number_in(const char *text) {
    return next_number(&text);
}

/* Read up to `size` - 1 bytes of a file and append NUL. A missing file gives "". */
size_t read_text(const char *path, char *text, size_t size) {
    size_t length = 0;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd >= 0) {
        long count;
        while (length < size - 1 && (count = read(fd, text + length, size - 1 - length)) > 0) length += count;
        close(fd);
    }
    text[length] = 0;
    return length;
}

int write_all(int fd, const char *bytes, size_t count) {
    while (count) {
        long written = write(fd, bytes, count);
        if (written == -EINTR) continue;
        if (written <= 0) return written ? written : -5;
        bytes += written;
        count -= written;
    }
    return 0;
}

void close_once(int *fd) {
    if (*fd >= 0) close(*fd);
    *fd = -1;
}

void read_or_leave(char *bytes, size_t count) {
    for (long got; count; bytes += got, count -= got)
        if ((got = read(0, bytes, count)) <= 0) leave(0);
}

size_t join(char *text, size_t size, const char *const words[]) {
    size_t length = 0;
    for (; *words; words++)
        for (const char *at = *words; *at && length < size - 1; at++) text[length++] = *at;
    text[length] = 0;
    return length;
}

/* Use a single write, so that concurrent output cannot appear between the strings. */
void say(int fd, const char *const words[]) {
    char text[4096];
    write_all(fd, text, join(text, sizeof text, words));
}

/* Return the conventional message for an error number, like strerror. */
const char *error_text(int error) {
    static const struct {
        int error;
        const char *text;
    } known[] = {
        {1, "Operation not permitted"}, {2, "No such file or directory"}, {5, "I/O error"},
        {7, "Argument list too long"}, {8, "Exec format error"}, {12, "Out of memory"}, {13, "Permission denied"},
        {20, "Not a directory"}, {21, "Is a directory"}, {23, "Too many open files in system"},
        {24, "Too many open files"}, {26, "Text file busy"}, {28, "No space left on device"},
        {30, "Read-only file system"}, {36, "File name too long"}, {40, "Too many levels of symbolic links"},
        {16, "Device or resource busy"}, {98, "Address already in use"},
    };
    static char other[24], digits[12];
    for (size_t at = 0; at < sizeof known / sizeof *known; at++)
        if (known[at].error == error) return known[at].text;
    JOIN(other, "error ", digits_of(error, digits));
    return other;
}
