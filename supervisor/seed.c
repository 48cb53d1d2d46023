/* seed DIRECTORY VOLUME…: copy each DIRECTORY of the image into its VOLUME if that is empty, as Docker does.
 *
 * Runs in a container of its own, in which the volumes do not hide the image's directories. */

#include "supervisor.h"

#define UNFINISHED ".pistage-unfinished"        /* in a volume: an interrupted copy must be repeated */

static char path[PATH_MAX + 256];               /* the file that is being written */

static long checked(long result) {
    if (result >= 0) return result;
    SAY(2, "the image's files cannot be copied to the volume: ", path, ": ", error_text(-result), "\n");
    leave(1);
}

static void copy_metadata(int to, const struct file *file) {
    change_open_owner(to, file->user, file->group);
    change_open_mode_and_time(to, file->mode & 07777, file->seconds, file->nanoseconds);
}

/* Call `visit`, if given, for each entry of a directory, and return their number. */
static int each_entry(int directory, void (*visit)(int, const char *)) {
    unsigned long long entries[128];
    size_t length = length_of(path);
    int count = 0;
    for (long size; (size = checked(list_directory(directory, entries, sizeof entries)));)
        for (struct entry *one = (void *)entries; (char *)one < (char *)entries + size; one = (void *)((char *)one + one->size)) {
            if (is_same(one->name, ".") || is_same(one->name, "..") || is_same(one->name, "lost+found")) continue;
            join(path + length, sizeof path - length, (const char *const[]){"/", one->name, nullptr});
            if (visit) visit(directory, one->name);
            path[length] = 0, count++;
        }
    return count;
}

/* Copy a file, link or directory to `path`. Special files, and what this user cannot read, are left out. */
static void copy_entry(int directory, const char *name) {
    static char bytes[65536];
    struct file file;
    unsigned kind = describe(directory, name, &file) ? 0 : file.mode & 0170000;
    remove_all(HERE, path, 0);
    if (kind == 0120000) {
        bytes[checked(read_link(directory, name, bytes, PATH_MAX))] = 0;
        checked(make_link(path, bytes));
        change_link_owner(path, file.user, file.group);
    }
    int from = kind == 0040000 || kind == 0100000 ? open_file_below(directory, name) : -EACCES;
    if (from == -EACCES) return;
    checked(from);
    if (kind == 0040000) checked(make_directory(path)), each_entry(from, copy_entry);
    int to = checked(kind == 0040000 ? open_below(HERE, path) : create_private(path));
    for (long count; kind == 0100000 && (count = checked(read(from, bytes, sizeof bytes)));) checked(write_all(to, bytes, count));
    copy_metadata(to, &file);
    close(from), close(to);
}

int seed(int count, char **words) {
    for (int at = 0; at + 1 < count; at += 2) {
        struct file file, volume;
        JOIN(path, words[at + 1]);
        int from = open(words[at], O_RDONLY | O_DIRECTORY);
        if (from < 0 || change_directory(path)) continue;
        int to = checked(open_below(HERE, path));
        lock(to);               /* tasks that start together wait for the first one's copy */
        if (is_there(UNFINISHED) || !each_entry(to, nullptr)) {
            make_directory(UNFINISHED);
            each_entry(from, copy_entry);
            remove_below(to, UNFINISHED, 1);
            /* A volume that was already made writable for other users stays so. */
            if (!describe(from, "", &file) && !describe(to, "", &volume) && !(volume.mode & 022)) copy_metadata(to, &file);
        }
        close(from), close(to);
    }
    return 0;
}
