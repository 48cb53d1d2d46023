/* Writing files into a container. Existing files are replaced, and no write follows a symbolic link at the end of its
 * path. In the workspace, a parent may be a relative link that stays inside. Elsewhere it may be any link.
 * Each function first tries to create its file, because the parent usually exists and the file does not. */

#include "supervisor.h"

#define WORKSPACE "/workspace/"
#define LINKS_MAX 40            /* as in Linux */
#define DEPTH_MAX 100           /* each level keeps a descriptor open */

static struct {
    int is_chosen;              /* otherwise, files belong to the user of this process */
    unsigned user, group;
} owner;

/* Give the files that are written from now on to USER[:GROUP] of this image. */
int choose_owner(const char *name) {
    if (!has_found(name, &owner.user, &owner.group)) return -ENOENT;
    owner.is_chosen = owner.user != getuid() || owner.group != getgid();
    return 0;
}

/* Give a path to the chosen owner, unless its creation failed with `error`. Returns `error`. */
static int hand_over(const char *path, int error) {
    if (!error && owner.is_chosen) change_link_owner(path, owner.user, owner.group);
    return error;
}

static const char *path_below(int directory, const char *name) {
    static char path[PATH_MAX];
    char digits[12];
    JOIN(path, "/proc/self/fd/", digits_of(directory, digits), "/", name);
    return path;
}

/* Rewrite the relative path of a directory in the workspace, which ends with a slash, without links and dots.
 * Returns 0 if it leads through an absolute link, leaves the workspace or has no end. */
static int has_resolved(char path[PATH_MAX]) {
    char real[PATH_MAX], target[PATH_MAX], *name = path;
    size_t top = JOIN(real, WORKSPACE), length = top, links = 0;
    for (char *end; (end = find(name, "/"));) {
        *end++ = 0;
        if (is_same(name, "..")) {
            if (length == top) return 0;
            do length--; while (real[length - 1] != '/');
        } else if (*name && !is_same(name, ".")) {
            size_t size = end - name, rest = length_of(end) + 1;
            if (length + size >= PATH_MAX) return 0;
            memcpy(real + length, name, size);
            long count = read_link(HERE, real, target, sizeof target);
            if (count <= 0) length += size, real[length - 1] = '/';
            else if (*target == '/' || ++links > LINKS_MAX || count + rest >= PATH_MAX) return 0;
            else {
                target[count++] = '/';
                memcpy(target + count, end, rest);
                end = memcpy(path, target, count + rest);
            }
        }
        name = end;
    }
    real[length] = 0;
    memcpy(path, real + top, length - top + 1);
    return 1;
}

/* Open a directory of the workspace, whose relative path ends with a slash. Missing directories are created. */
static int open_in_workspace(char *path) {
    if (!has_resolved(path)) return -ENOTDIR;
    int directory = open_below(HERE, WORKSPACE ".");
    if (directory == -ENOENT && !hand_over(WORKSPACE, make_directory(WORKSPACE))) directory = open_below(HERE, WORKSPACE);
    for (char *end; directory >= 0 && (end = find(path, "/")); path = end + 1) {
        *end = 0;
        int below = open_below(directory, path);
        if (below == -ENOENT) {
            const char *missing = path_below(directory, path);
            below = hand_over(missing, make_directory(missing));
            if (!below || below == -EEXIST) below = open_below(directory, path);
        }
        *end = '/';
        close(directory);
        directory = below;
    }
    return directory;
}

/* Replace a path in the workspace with one that leads through its open parent, which no process can redirect.
 * The result is valid until the next call. */
int pin_parent(const char **path) {
    static char opened[PATH_MAX];
    static int directory = -1;
    char parent[PATH_MAX];
    if (!begins_with(*path, WORKSPACE)) return 0;
    const char *relative = *path + sizeof WORKSPACE - 1;
    size_t length = JOIN(parent, relative);
    while (length && parent[length - 1] != '/') parent[--length] = 0;
    if (directory < 0 || !is_same(parent, opened)) {
        close_once(&directory);
        JOIN(opened, parent);
        if ((directory = open_in_workspace(parent)) < 0) return directory;
    }
    *path = path_below(directory, relative + length);
    return 0;
}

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

/* Prepare a second try after creating a path failed with `error`: remove what is there, or create its parents. */
static int make_way(const char *path, int error) {
    char above[PATH_MAX];
    if (error != -ENOENT) return error == -EEXIST ? remove_all(HERE, path, 0) : error;
    JOIN(above, path);
    for (char *at = above + 1; *above && *at; at++) {
        if (*at != '/') continue;
        *at = 0;
        hand_over(above, make_directory(above));
        *at = '/';
    }
    return 0;
}

/* Create a directory that its owner can write to. Its final mode is set later. */
int put_directory(const char *path) {
    int error = make_directory(path);
    if (error && is_directory(HERE, path)) change_mode(path, 0755), error = 0;
    if (error && !(error = make_way(path, error))) error = make_directory(path);
    return hand_over(path, error);
}

int put_link(const char *path, const char *target) {
    int error = make_link(path, target);
    if (error && !(error = make_way(path, error))) error = make_link(path, target);
    return hand_over(path, error);
}

/* Create and open a file that only its owner can read. Its final mode is set later. */
int put_file(const char *path) {
    int file = create_private(path);
    if (file < 0 && !(file = make_way(path, file))) file = create_private(path);
    if (file >= 0 && owner.is_chosen) change_open_owner(file, owner.user, owner.group);
    return file;
}
