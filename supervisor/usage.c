/* Resource usage: the CPU time and peak memory of all descendants of this process, which adopts orphans.
 *
 * The kernel sums the CPU time of exited processes and records the peak memory of the largest. The combined memory
 * of concurrent processes can only be sampled. A command that exits before the first sample is not measured, so it
 * has no overhead. */

#include "supervisor.h"

#define FIRST_LOOK_TENTHS 2
#define BETWEEN_TENTHS_MAX 20
#define DEPTH_MAX 32

struct sum {
    unsigned hundredths, kib;   /* CPU time in hundredths of a second; resident memory */
};

static struct sum most;
static unsigned began, due;
static int has_looked;

/* Add the CPU time of a process and of its exited children. Returns a fingerprint of its address space. */
static unsigned long long add_time(const char *pid, struct sum *sum) {
    char path[64], text[1024];
    const char *field = nullptr;
    unsigned long long mark = 0;
    JOIN(path, "/proc/", pid, "/stat");
    read_text(path, text, sizeof text);
    for (char *at = text; *at; at++)
        if (*at == ')') field = at;
    /* Fields are numbered as in proc(5). */
    for (int number = 3; field && number <= 24 && (field = find(field + 1, " ")); number++) {
        if (number >= 14 && number <= 17) sum->hundredths += number_in(field);
        if (number >= 23) mark += number_in(field);
    }
    return mark;
}

/* Add a process's proportional set size (PSS), which divides each shared page among the processes that use it. */
static void add_memory(const char *pid, struct sum *sum) {
    char path[64], text[1024], *found;
    JOIN(path, "/proc/", pid, "/smaps_rollup");
    if (read_text(path, text, sizeof text) && (found = find(text, "\nPss:"))) sum->kib += number_in(found + 5);
}

static void add_below(const char *pid, unsigned long long mark, int depth, struct sum *sum);

static void add_children(const char *path, unsigned long long mark, int depth, struct sum *sum) {
    char text[4096], digits[12];
    const char *next = text;
    size_t length = read_text(path, text, sizeof text);
    while (length && text[length - 1] != ' ') text[--length] = 0;       /* drop the last PID if it was truncated */
    for (pid_t number; (number = next_number(&next));) {
        const char *child = digits_of(number, digits);
        unsigned long long own = add_time(child, sum);
        if (own != mark) add_memory(child, sum);        /* after vfork, a child shares its parent's memory */
        add_below(child, own, depth + 1, sum);
    }
}

static void add_below(const char *pid, unsigned long long mark, int depth, struct sum *sum) {
    unsigned long long entries[128];
    char path[64];
    long size;
    if (depth > DEPTH_MAX) return;
    JOIN(path, "/proc/", pid, "/task");
    int threads = open(path, O_RDONLY | O_CLOEXEC);
    while ((size = list_directory(threads, entries, sizeof entries)) > 0)
        for (long at = 0; at < size;) {
            const struct entry *entry = (struct entry *)((char *)entries + at);
            at += entry->size;
            JOIN(path, "/proc/", pid, "/task/", entry->name, "/children");
            if (*entry->name != '.') add_children(path, mark, depth, sum);
        }
    close(threads);
}

/* Take a sample and update the peaks. Returns the current memory use in KiB. */
static unsigned look(void) {
    struct sum sum = {0, 0};
    unsigned largest_kib;
    usage_of_ended(&sum.hundredths, &largest_kib);
    add_below("self", 0, 0, &sum);
    if (sum.hundredths > most.hundredths) most.hundredths = sum.hundredths;
    if (sum.kib > most.kib) most.kib = sum.kib;
    if (largest_kib > most.kib) most.kib = largest_kib;
    return sum.kib;
}

void begin_usage(void) {
    began = tenths_since_boot();
    due = began + FIRST_LOOK_TENTHS;
}

/* Take a sample if one is due. Returns the milliseconds until the next one. */
int watch_usage(void) {
    unsigned now = tenths_since_boot();
    if (now >= due) {
        unsigned between = 1 + (now - began) / 8;
        has_looked = 1;
        /* The kernel needs a few milliseconds per gigabyte to count memory, so sample large processes less often. */
        due = now + (between < BETWEEN_TENTHS_MAX ? between : BETWEEN_TENTHS_MAX) + (look() >> 17);
    }
    return 100 * (due - now);
}

int is_measured(void) { return has_looked; }

/* Return the line suffix ":HUNDREDTHS,KIB", or "" if the command was not measured. */
const char *usage_text(void) {
    static char text[32];
    char time[12], memory[12];
    if (!has_looked) return "";
    look();
    JOIN(text, ":", digits_of(most.hundredths, time), ",", digits_of(most.kib, memory));
    return text;
}
