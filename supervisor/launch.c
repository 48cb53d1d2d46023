/* launch BUNDLE LAYERS OPTIONS BIND… -- WORD…: mount a container's root file system and bind mounts, then exec runc.
 *
 * The mounts are in a namespace that only runc uses, so they disappear with the container and are invisible to other
 * processes. BUNDLE/root is an overlay mounted with OPTIONS, whose lower directories are relative to LAYERS. Each
 * BIND consists of "ro" or "rw", a path, and the major, minor and inode numbers of the file that the agent checked
 * at that path. It is mounted at BUNDLE/binds/N, a path that cannot be redirected before runc uses it. runc does all
 * the isolation. */

#include "supervisor.h"

#define BIND_WORDS 5

static void check(int result, const char *what) {
    if (result >= 0) return;
    SAY(2, what, ": ", error_text(-result), "\n");
    leave(1);
}

/* Mount the overlay. The upper and work directories are passed as descriptors, because mount options cannot express
 * every path. A container does not survive a reboot, so syncing is turned off ("volatile"). */
static void mount_root(const char *bundle, const char *layers, const char *lower) {
    char options[PATH_MAX], root[PATH_MAX], upper[12], work[12];
    const char *upper_at = digits_of(open_below(HERE, "upper"), upper), *work_at = digits_of(open_below(HERE, "work"), work);
    check(change_directory(layers), layers);
    JOIN(root, bundle, "/root");
    size_t length = JOIN(options, lower, ",upperdir=/proc/self/fd/", upper_at, ",workdir=/proc/self/fd/", work_at, ",volatile");
    if (!mount("overlay", root, "overlay", 0, options)) return;
    options[length - length_of(",volatile")] = 0;       /* unsupported before Linux 5.10 */
    check(mount("overlay", root, "overlay", 0, options), "no overlay can be mounted on the file system of data_dir");
}

static void mount_bind(unsigned number, char **words) {
    char target[32], digits[12];
    unsigned long long found[3];
    JOIN(target, "binds/", digits_of(number, digits));
    /* Before Linux 5.12, submounts cannot be made read-only in one call, so a read-only bind omits them. */
    int is_read_only = is_same(words[0], "ro"), is_whole = !is_read_only || close_for_writing("") != -ENOSYS;
    check(mount(words[1], target, nullptr, MS_BIND | (is_whole ? MS_REC : 0), nullptr), words[1]);
    check(identity_of(target, found), words[1]);
    for (int at = 0; at < 3; at++) {
        if (found[at] == number_in(words[2 + at])) continue;
        SAY(2, words[1], " was replaced after it was checked\n");
        leave(1);
    }
    check(mount(nullptr, target, nullptr, MS_PRIVATE | MS_REC, nullptr), words[1]);
    if (is_read_only && is_whole) check(close_for_writing(target), words[1]);
}

int launch(int count, char **words) {
    int at = 3;
    if (count < 5) return 2;
    new_session();
    check(own_mounts(), "no namespace for mounts can be made");
    check(mount(nullptr, "/", nullptr, MS_SLAVE | MS_REC, nullptr), "/");
    check(change_directory(words[0]), words[0]);
    for (; at + BIND_WORDS < count && !is_same(words[at], "--"); at += BIND_WORDS) mount_bind(at / BIND_WORDS, words + at);
    if (at + 1 >= count) return 2;
    mount_root(words[0], words[1], words[2]);
    change_directory("/");
    check(-turn_into(words + at + 1), words[at + 1]);
    return 1;
}
