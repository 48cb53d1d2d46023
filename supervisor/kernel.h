/* Linux system calls, made directly: the supervisor does not use a C library.
 *
 * A failed call returns the negated error number. Definitions that are not conditional on the architecture are
 * identical on all architectures that scripts/supervisor builds for. */

#ifndef KERNEL_H
#define KERNEL_H

typedef __SIZE_TYPE__ size_t;
typedef int pid_t;

enum { EPERM = 1, ENOENT = 2, EINTR = 4, ENOEXEC = 8, EAGAIN = 11, EACCES = 13, EEXIST = 17, ENOTDIR = 20, ENOSYS = 38 };
enum { SIGINT = 2, SIGKILL = 9, SIGUSR1 = 10, SIGPIPE = 13, SIGTERM = 15, SIGCONT = 18, SIGSTOP = 19 };
enum { O_RDONLY = 0, O_WRONLY = 1, O_CREAT = 0100, O_APPEND = 02000, O_NONBLOCK = 04000, O_CLOEXEC = 02000000 };
enum { O_EXCL = 0200, O_RDWR = 2, O_NOCTTY = 0400 };
enum { MS_BIND = 0x1000, MS_REC = 0x4000, MS_PRIVATE = 0x40000, MS_SLAVE = 0x80000 };
enum { POLLIN = 1, POLLOUT = 4 };
enum { HERE = -100, PATH_MAX = 4096 };  /* HERE is AT_FDCWD, the working directory */
#if defined __arm__ || defined __aarch64__ || defined __powerpc64__
enum { O_DIRECTORY = 040000, O_NOFOLLOW = 0100000 };
#else
enum { O_DIRECTORY = 0200000, O_NOFOLLOW = 0400000 };
#endif

struct pollfd {
    int fd;
    short events, revents;
};

struct entry {                  /* a directory entry; the next entry starts `size` bytes later */
    unsigned long long inode, offset;
    unsigned short size;
    unsigned char type;
    char name[];
};

struct file {                   /* file metadata: type and mode, size, and modification time */
    unsigned mode, nanoseconds;
    unsigned long long size;
    long long seconds;
    unsigned inode, user, group, ctime_seconds, ctime_nanoseconds;      /* 32 bits each, as in the Git index */
};

struct heard {                  /* a signal, as read from a signalfd */
    unsigned signal;
    int error, code;
    pid_t sender;               /* 0 if the sender is outside the container */
    char more[112];
};

extern char **environ;

/* files */
int open(const char *path, int flags);                  /* creates files with mode 0644, minus the umask */
int create_private(const char *path);                   /* a new file with mode 0600; fails if the name exists */
int create_in_memory(void);                             /* a file without a name, which stays open after exec */
long read(int fd, void *bytes, size_t count);
long write(int fd, const void *bytes, size_t count);
int close(int fd);
void copy_fd(int fd, int to);
int accept_link(int listener);
int make_pipe(int ends[2]);                             /* both ends are close-on-exec */
void skip_to(int fd, unsigned long long offset);
int bytes_waiting(int pipe);
void close_on_exec(int fd);
void resize_pipe(int fd, int size);
void never_block(int fd);
void lock(int fd);                                      /* waits for an exclusive lock, which lasts until close */
int poll(struct pollfd *waits, int count, int most_ms); /* a timeout of -1 waits forever */
long list_directory(int fd, void *entries, size_t size);
int is_there(const char *path);
int make_directory(const char *path);
int owner_and_mode(const char *path, unsigned *owner, unsigned *mode);
void change_owner(const char *path, unsigned user, unsigned group);
void change_link_owner(const char *path, unsigned user, unsigned group);        /* does not follow a symbolic link */
void change_mode(const char *path, unsigned mode);
void set_umask(unsigned mask);
int change_directory(const char *path);
/* Read a file's metadata without following a symbolic link. An empty name means the descriptor itself. */
int describe(int directory, const char *name, struct file *file);
int open_below(int directory, const char *name);        /* opens a directory; never follows a symbolic link */
int open_file_below(int directory, const char *name);   /* for reading; never follows a symbolic link */
long read_link(int directory, const char *name, char *target, size_t size);
void remove_file(const char *path);
int remove_below(int directory, const char *name, int is_directory);
int make_link(const char *path, const char *target);
void change_time(const char *path, long seconds, long nanoseconds);     /* does not follow a symbolic link */
void change_open_owner(int fd, unsigned user, unsigned group);
void change_open_mode_and_time(int fd, unsigned mode, long seconds, long nanoseconds);

/* TCP */
int listen_on_loopback(unsigned port, int is_six);      /* a non-blocking socket on 127.0.0.1 or ::1 */
int connect_to(unsigned address, unsigned port);
void send_at_once(int fd);                              /* disables Nagle's algorithm */
void stop_sending(int fd);

/* terminals */
int open_terminal(unsigned *number);                    /* a new pseudoterminal with the peer /dev/pts/NUMBER */
void resize_terminal(int fd, unsigned rows, unsigned columns);
void take_terminal(int fd);                             /* makes it the session's controlling terminal */

/* processes */
pid_t getpid(void);
pid_t getppid(void);
unsigned getuid(void);
unsigned getgid(void);
pid_t fork(void);
int execve(const char *path, char **words, char **environment);
int change_user(unsigned user, unsigned group, const unsigned *others, int count);
unsigned tenths_since_boot(void);                       /* tenths of a second, including time suspended */
[[noreturn]] void leave(int code);
pid_t reap(int *status);                                /* a child that has exited; 0 if all still run */
/* Read the CPU time and peak memory of reaped children and their descendants. */
void usage_of_ended(unsigned *hundredths, unsigned *largest_kib);
int kill(pid_t pid, int signal);
void new_session(void);
void raise_open_files(void);                            /* sets the soft limit to the hard one, or to 1,048,576 */
void forbid_tracing(void);                              /* even by the same user; lasts until exec */
void end_with_parent(void);
void adopt_orphans(void);                               /* becomes the subreaper of all descendants */

/* mounts */
int own_mounts(void);                                   /* enters a private copy of the mount namespace */
int mount(const char *source, const char *target, const char *kind, unsigned long flags, const char *options);
int close_for_writing(const char *top);                 /* makes a mount and its submounts read-only */
int identity_of(const char *path, unsigned long long numbers[3]);       /* major, minor, inode */

/* signals */
void block_signals(void);
void unblock_signals(void);
int next_signal(void);                                  /* waits for a blocked signal */
int open_signals(void);                                 /* a non-blocking signalfd for all signals */
void reset_signal(int signal);

void *memcpy(void *restrict to, const void *restrict from, size_t count);

/* Copy `count` bytes of an array into a new block of `size` bytes. Returns nullptr if out of memory. Nothing is ever
 * freed. */
void *grow(const void *array, size_t count, size_t size);
int discard_pages(void *start, size_t size);            /* frees their memory; they then read as zeros */

#endif
