/* The supervisor: a small static program that runs and monitors steps, in their container or on the host.
 *
 * It needs nothing from the image or the step's environment: no shell, no library and no PATH. scripts/supervisor
 * builds it for every architecture that container engines support. */

#include "supervisor.h"

/* rename COUNT NAME… WORD…: exec a command whose only environment variables are V0, V1, …, renamed to the given
 * names.
 *
 * This passes a step's variables through the programs that set up its sandbox without affecting them, and keeps the
 * values off command lines. */
static int rename_variables(int count, char **words) {
    size_t names = count ? number_in(words[0]) : 0, size = 1, found = 0;
    if (names + 2 > (size_t)count) return 2;
    for (size_t at = 1; at <= names; at++) size += length_of(words[at]);
    for (char **one = environ; *one; one++) size += length_of(*one);
    char texts[size], *free = texts, *renamed[names + 1];
    for (char **one = environ; *one && found < names; one++) {
        const char *rest = *one + 1;
        if (**one != 'V' || *rest < '0' || *rest > '9') continue;
        size_t number = next_number(&rest);
        if (number >= names || *rest != '=') continue;
        renamed[found++] = free;
        free += join(free, texts + size - free, (const char *const[]){words[1 + number], rest, nullptr}) + 1;
    }
    renamed[found] = nullptr;
    environ = renamed;
    int cause = turn_into(words + 1 + names);
    SAY(2, words[1 + names], ": ", error_text(cause), "\n");
    return cause == ENOENT ? 127 : 126;
}

/* fed: print "+" once process 1 has replaced `feed` with its command. If that fails, the container ends first. */
static int fed(int count, char **words) {
    (void)count, (void)words;
    char program[64];
    while (!read_text("/proc/1/cmdline", program, sizeof program) || is_same(program, HOME "/supervisor")) poll(nullptr, 0, 5);
    SAY(1, "+");
    return 0;
}

int main(int count, char **words) {
    static const struct {
        const char *name;
        int (*verb)(int, char **);
    } verbs[] = {
        {"init", init}, {"run", run}, {"drain", drain}, {"tell", tell}, {"guard", guard}, {"feed", feed},
        {"list", list}, {"contents", contents}, {"who", who}, {"rename", rename_variables}, {"hold", hold},
        {"attend", attend}, {"keep", keep}, {"launch", launch}, {"shell", shell}, {"forward", forward},
        {"obey", obey}, {"oom", oom}, {"tunnel", tunnel}, {"seed", seed}, {"channel", channel}, {"respond", respond},
        {"clear", clear}, {"fed", fed},
    };
    for (size_t at = 0; count > 1 && at < sizeof verbs / sizeof *verbs; at++)
        if (is_same(words[1], verbs[at].name)) return verbs[at].verb(count - 2, words + 2);
    SAY(2, "this is a part of Pistage, and of no use alone\n");
    return 2;
}
