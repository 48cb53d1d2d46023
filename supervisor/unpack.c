/* Writing files into a container of a pod, where no engine can unpack an archive. Existing files are replaced. */

#include "supervisor.h"

#define DEPTH_MAX 100           /* each level keeps a descriptor open */

static int is_directory(int directory, const char *name) {
    struct file file;
    return !describe(directory, name, &file) && (file.mode & 0170000) == 0040000;
}

/* Remove a file, a symbolic link, or a directory with its contents. A missing path is not an error. */
int remove_all(int directory, const char *name, int depth) {
    unsigned long long entries[256];
    int below = depth < DEPTH_MAX ? open_below(directory, name) : -1;
    for (long size; below >= 0 && (size = list_directory(below, entries, sizeof entries)) > 0;)
        for (long at = 0; at < size; at += ((struct entry *)((char *)entries + at))->size) {
            const char *inner = ((struct entry *)((char *)entries + at))->name;
            if (!is_same(inner, ".") && !is_same(inner, "..")) remove_all(below, inner, depth + 1);
        }
    close(below);
    int error = remove_below(directory, name, below >= 0);
    return error == -ENOENT ? 0 : error;
}

/* Create the parent directories of a path. */
static void make_way(const char *path) {
    char above[PATH_MAX];
    size_t length = JOIN(above, path);
    while (length && above[length] != '/') length--;
    above[length] = 0;
    if (length && !is_there(above)) has_made(above);
}

/* Create a directory that its owner can write to. Its final mode is set later. */
int put_directory(const char *path) {
    if (is_directory(HERE, path)) {
        change_mode(path, 0755);
        return 0;
    }
    make_way(path);
    int error = remove_all(HERE, path, 0);
    return error ? error : make_directory(path);
}

int put_link(const char *path, const char *target) {
    make_way(path);
    int error = remove_all(HERE, path, 0);
    return error ? error : make_link(path, target);
}

/* Create and open a file that only its owner can read. Its final mode is set later. */
int put_file(const char *path) {
    make_way(path);
    int file = remove_all(HERE, path, 0);
    set_umask(077);
    if (!file) file = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC);
    set_umask(022);
    return file;
}
