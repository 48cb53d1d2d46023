/* The single executable: unpacks its embedded file tree on first use, then execs the Python interpreter in that
 * tree.
 *
 * The unpack directory contains:
 *   pistage-HASH/        a complete tree. It is renamed to this after its files are synced to disk
 *   pistage-HASH/in-use  each process that runs from the tree holds a shared lock on it. Its mtime is the last start
 *   pistage.part/        a tree that is being unpacked or removed
 *   pistage.lock         locked by the one process that may use pistage.part or rename a tree
 *
 * build.py defines TREE, TREE_BYTES and FRAME_BYTES. Functions return false after `fail` has recorded the reason. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <ftw.h>
#include <langinfo.h>
#include <locale.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#define EXIT_UNAVAILABLE 7 /* as in pistage/errors.py; systemd restarts the service */
#define KEEP_S (24 * 3600) /* keeps two versions that are used alternately from removing each other */
#define PYTHON "bin/python3"
#define IN_USE "in-use"

/* `frames` is a series of zstd frames. Each holds whole records: "MODE SIZE NAME\0", then the content. */
#define EMBED(name, file) \
    extern const char name[], name##_end[]; \
    __asm__(".pushsection .rodata\n" #name ": .incbin \"" file "\"\n" #name "_end:\n.popsection")
EMBED(frames, "tree.zst");
EMBED(libzstd, "libzstd.so");

static char *reasons = "";

/* Format a string. It is never freed, because the process is about to exec. */
[[gnu::format(printf, 1, 2)]] static char *text(const char *format, ...) {
    char *result;
    va_list values;
    va_start(values, format);
    if (vasprintf(&result, format, values) < 0) abort();
    va_end(values);
    return result;
}

static char *join(const char *directory, const char *name) { return text("%s/%s", directory, name); }

static bool fail(const char *path, const char *reason) {
    reasons = text("%s%s: %s; ", reasons, path, reason);
    return false;
}

static bool fail_by_errno(const char *path) { return fail(path, strerror(errno)); }

/* Check ownership and mode: anyone who can replace a file of the tree or a parent directory can run code as this
 * user. */
static bool check_owner(const char *path, bool may_be_sticky) {
    struct stat found;
    if (lstat(path, &found)) return fail_by_errno(path);
    if (found.st_uid != 0 && found.st_uid != geteuid()) return fail(path, "belongs to another user");
    /* Many distributions give each user a group of the same number, and a umask of 002. */
    bool has_private_group = geteuid() != 0 && found.st_gid == geteuid() && found.st_gid == getegid();
    bool is_shared = found.st_mode & (has_private_group ? S_IWOTH : S_IWOTH | S_IWGRP);
    if (is_shared && !(may_be_sticky && found.st_mode & S_ISVTX)) return fail(path, "other users can write to it");
    return true;
}

/* Check a path that contains no symbolic links, and all its parent directories. */
static bool check_owners(const char *path) {
    char *above = text("%s", path);
    for (char *slash; (slash = strrchr(above, '/')); *slash = 0)
        if (!check_owner(above, true)) return false;
    return check_owner("/", true);
}

/* Return the real path of a directory, or nullptr. Missing directories are created, but only below safe parents. */
static char *safe_directory(const char *path) {
    char *real = realpath(path, nullptr);
    if (!real && errno == ENOENT) {
        const char *slash = strrchr(path, '/');
        if (!safe_directory(!slash ? "." : slash == path ? "/" : text("%.*s", (int)(slash - path), path))) return nullptr;
        if (!mkdir(path, 0700) || errno == EEXIST) real = realpath(path, nullptr);
    }
    if (!real) fail_by_errno(path);
    return real && check_owners(real) ? real : nullptr;
}

static int remove_entry(const char *path, const struct stat *found, int kind, struct FTW *place) {
    (void)found, (void)kind, (void)place;
    remove(path);
    return 0;
}

static void remove_all(const char *path) { nftw(path, remove_entry, 16, FTW_DEPTH | FTW_PHYS | FTW_MOUNT); }

/* Rename before deleting, so that a crash cannot leave a partial tree under its final name. Requires pistage.lock. */
static void remove_tree(const char *base, const char *tree) {
    char *part = join(base, "pistage.part");
    remove_all(part);
    if (!rename(tree, part)) remove_all(part);
}

/* Remove other trees that are not in use and were last started at least `idle_s` ago. Requires pistage.lock. */
static void remove_old_trees(const char *base, time_t idle_s) {
    DIR *listing = opendir(base);
    if (!listing) return;
    for (struct dirent *entry; (entry = readdir(listing));) {
        if (fnmatch("pistage-????????????????", entry->d_name, 0) || !strcmp(entry->d_name, TREE)) continue;
        char *tree = join(base, entry->d_name);
        int lock = open(join(tree, IN_USE), O_RDWR | O_CLOEXEC);
        if (lock < 0) continue;
        struct stat found;
        if (!fstat(lock, &found) && time(nullptr) - found.st_mtime >= idle_s && !flock(lock, LOCK_EX | LOCK_NB))
            remove_tree(base, tree);
        close(lock);
    }
    closedir(listing);
}

static bool write_file(const char *path, mode_t mode, const char *content, size_t size) {
    /* With the sticky bit, systemd-tmpfiles does not remove old files from a tree in /var/tmp. */
    int file = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, mode | S_ISVTX);
    if (file < 0) return false;
    for (ssize_t written; size > 0; content += written, size -= written)
        if ((written = write(file, content, size)) < 0) break;
    return !close(file) && size == 0;
}

static bool write_records(const char *part, char *at, const char *end) {
    while (at < end) {
        mode_t mode = strtoul(at, &at, 8);
        size_t size = strtoul(at, &at, 10);
        char *path = join(part, at + 1);
        at += strlen(at) + 1;
        bool is_made = S_ISDIR(mode) ? !mkdir(path, mode & 0777) || errno == EEXIST : write_file(path, mode & 0777, at, size);
        if (!is_made) return fail_by_errno(path);
        at += size;
    }
    return true;
}

static bool write_tree(const char *part) {
    char *library = join(part, "libzstd.so");
    if (mkdir(part, 0755) || !write_file(library, 0755, libzstd, libzstd_end - libzstd)) return fail_by_errno(part);
    void *zstd = dlopen(library, RTLD_NOW);
    if (!zstd) return fail(part, dlerror());
    size_t (*size_of)(const void *, size_t) = dlsym(zstd, "ZSTD_findFrameCompressedSize");
    size_t (*decompress)(void *, size_t, const void *, size_t) = dlsym(zstd, "ZSTD_decompress");
    static char records[FRAME_BYTES];
    bool is_written = true;
    for (const char *frame = frames; is_written && frame < frames_end;) {
        /* zstd returns an error as a very large size. Each frame has a checksum. */
        size_t left = frames_end - frame, packed = size_of(frame, left);
        size_t size = packed > left ? packed : decompress(records, sizeof records, frame, packed);
        if (size > sizeof records) {
            remove_all(part);
            fprintf(stderr, "error: this executable is damaged; download it again\n");
            exit(EXIT_UNAVAILABLE);
        }
        is_written = write_records(part, records, records + size);
        frame += packed;
    }
    dlclose(zstd);
    return is_written;
}

/* Sync thousands of files with one call. Otherwise, a power loss could preserve the rename but lose their contents. */
static bool flush(const char *part) {
    int directory = open(part, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    return (directory >= 0 && !syncfs(directory)) || fail_by_errno(part);
}

static bool has_space(const char *base) {
    struct statvfs disk;
    if (statvfs(base, &disk) || disk.f_blocks == 0) return true; /* unknown: a full disk will fail the writes */
    return (geteuid() == 0 ? disk.f_bfree : disk.f_bavail) * disk.f_frsize >= TREE_BYTES;
}

/* Requires pistage.lock. */
static bool unpack(const char *base, const char *tree) {
    char *part = join(base, "pistage.part");
    remove_tree(base, tree); /* an incomplete tree left by a crash or a manual `rm` */
    if (!has_space(base)) remove_old_trees(base, 0);
    if (!has_space(base)) return fail(base, strerror(ENOSPC));
    mode_t mask = umask(022);
    bool is_unpacked = write_tree(part) && flush(part) && (!rename(part, tree) || fail_by_errno(tree));
    umask(mask);
    if (!is_unpacked) remove_all(part);
    return is_unpacked;
}

/* Take the shared lock if the tree exists. Python inherits the descriptor and holds the lock until it exits. */
static bool hold(const char *tree) {
    char *path = join(tree, IN_USE);
    int opened = open(path, O_RDONLY);
    if (opened < 0) return false;
    int lock = fcntl(opened, F_DUPFD, 3); /* never reuse the descriptor of a closed standard stream */
    close(opened);
    struct stat locked, named;
    /* The tree may have been removed while this process waited for the lock. */
    if (!flock(lock, LOCK_SH) && !fstat(lock, &locked) && !stat(path, &named) && locked.st_ino == named.st_ino &&
        !access(join(tree, PYTHON), F_OK)) {
        futimens(lock, nullptr); /* fails on a read-only file system, where nothing is removed either */
        setenv("_PISTAGE_TREE_LOCK", text("%d", lock), true); /* for start.py */
        return true;
    }
    close(lock);
    return false;
}

/* Lock the tree in `base`, unpacking it first if necessary. */
static bool prepare(const char *base, const char *tree) {
    struct statvfs disk;
    if (!statvfs(base, &disk) && disk.f_flag & ST_NOEXEC) return fail(base, "mounted with noexec");
    bool is_held = hold(tree);
    int lock = open(join(base, "pistage.lock"), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (lock >= 0 && !flock(lock, is_held ? LOCK_EX | LOCK_NB : LOCK_EX)) {
        is_held = is_held || hold(tree) || (unpack(base, tree) && (hold(tree) || fail_by_errno(tree)));
        remove_old_trees(base, KEEP_S);
    } else if (!is_held) {
        fail_by_errno(base);
    }
    close(lock);
    return is_held;
}

/* Return Python's options. Python uses UTF-8 in every locale, and `-I` makes it ignore PYTHONUTF8, so turn that off in a
 * locale with another character set, such as ISO-8859-1. ASCII is the set of a missing locale, and counts as UTF-8. */
static char *python_options(void) {
    setlocale(LC_CTYPE, "");
    const char *characters = nl_langinfo(CODESET);
    bool is_utf8 = !strcmp(characters, "UTF-8") || !strcmp(characters, "ANSI_X3.4-1968");
    return is_utf8 ? "-IB" : "-IBXutf8=0";
}

/* Exec Pistage from this directory. Returns only on failure. */
static void start_in(const char *directory, int count, char **arguments) {
    char *base = safe_directory(directory);
    if (!base || !check_owner(base, false)) return;
    char *tree = join(base, TREE);
    if (!prepare(base, tree) || !check_owner(tree, false)) return;
    char **words = calloc(count + 4, sizeof *words);
    if (!words) abort();
    words[0] = join(tree, PYTHON), words[1] = python_options(), words[2] = join(tree, "bin/pistage");
    for (int i = 1; i < count; i++) words[i + 2] = arguments[i];
    execv(words[0], words);
    fail_by_errno(words[0]);
}

static const char *variable(const char *name) {
    const char *value = getenv(name);
    return value && *value ? value : nullptr;
}

int main(int count, char **arguments) {
    if (access("/proc/self/exe", F_OK)) { /* the dynamic loader needs it to find the tree's libraries */
        fprintf(stderr, "error: Pistage needs /proc; mount it\n");
        return EXIT_UNAVAILABLE;
    }
    const char *chosen = variable("PISTAGE_UNPACK_DIR"), *state = variable("XDG_STATE_HOME"), *home = variable("HOME");
    if (chosen) {
        start_in(chosen, count, arguments);
    } else {
        /* Use the state directory, because caches may be emptied at any time. A missing home is not created. */
        if (state && *state == '/')
            start_in(join(state, "pistage"), count, arguments);
        else if (home && *home == '/' && !access(home, F_OK))
            start_in(join(home, ".local/state/pistage"), count, arguments);
        start_in(text("/var/tmp/pistage-%u", geteuid()), count, arguments);
    }
    fprintf(stderr,
            "error: cannot unpack Pistage: %sset PISTAGE_UNPACK_DIR to a directory that only you can write to, "
            "with %d MB free and without noexec\n",
            reasons, TREE_BYTES / 1000000 + 1);
    return EXIT_UNAVAILABLE;
}
