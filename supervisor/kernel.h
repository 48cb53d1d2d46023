/* Kernel: what the program asks of Linux, by the kernel's own interface; there is no library between them.
 *
 * A call that fails returns the number of the error, negated. What is not written for each architecture is the same for
 * all of those that scripts/supervisor builds for.
 */

#ifndef KERNEL_H
#define KERNEL_H

#define NULL ((void *)0)

typedef __SIZE_TYPE__ size_t;
typedef int pid_t;

enum { ENOENT = 2, EINTR = 4, ENOEXEC = 8, EAGAIN = 11, EACCES = 13, EEXIST = 17, ENOTDIR = 20, ENOSYS = 38 };
enum { SIGINT = 2, SIGKILL = 9, SIGUSR1 = 10, SIGPIPE = 13, SIGTERM = 15, SIGCONT = 18, SIGSTOP = 19 };
enum { O_RDONLY = 0, O_WRONLY = 1, O_CREAT = 0100, O_APPEND = 02000, O_NONBLOCK = 04000, O_CLOEXEC = 02000000 };
enum { O_EXCL = 0200, O_RDWR = 2, O_NOCTTY = 0400 };
enum { MS_BIND = 0x1000, MS_REC = 0x4000, MS_PRIVATE = 0x40000, MS_SLAVE = 0x80000 };
enum { POLLIN = 1, POLLOUT = 4 };
enum { HERE = -100, PATH_MAX = 4096 };  /* as a directory: the one that the process works in */
#if defined __arm__ || defined __aarch64__ || defined __powerpc64__
enum { O_DIRECTORY = 040000, O_NOFOLLOW = 0100000 };
#else
enum { O_DIRECTORY = 0200000, O_NOFOLLOW = 0400000 };
#endif

struct pollfd {
    int fd;
    short events, revents;
};

struct entry {                  /* of a directory; the next one is `size` bytes after it */
    unsigned long long inode, offset;
    unsigned short size;
    unsigned char type;
    char name[];
};

struct file {                   /* what is known of one: kind and mode, bytes, and when it was changed */
    unsigned mode, nanoseconds;
    unsigned long long size;
    long long seconds;
    unsigned inode, user, group, ctime_seconds, ctime_nanoseconds;      /* in 32 bits, as in the index of Git */
};

struct heard {                  /* as a descriptor of signals gives it */
    unsigned signal;
    int error, code;
    pid_t sender;               /* 0 if that is outside of the container */
    char more[112];
};

extern char **environ;

/* files */
int open(const char *path, int flags);                  /* made with mode 0644, less the umask */
long read(int fd, void *bytes, size_t count);
long write(int fd, const void *bytes, size_t count);
int close(int fd);
void copy_fd(int fd, int to);
int accept_link(int listener);
int make_pipe(int ends[2]);                             /* closed on exec */
void skip_to(int fd, unsigned long long offset);
int bytes_waiting(int pipe);
void close_on_exec(int fd);
void never_block(int fd);
int poll(struct pollfd *waits, int count, int most_ms); /* -1 is for ever */
long list_directory(int fd, void *entries, size_t size);
int is_there(const char *path);
int make_directory(const char *path);
int owner_and_mode(const char *path, unsigned *owner, unsigned *mode);
void change_owner(const char *path, unsigned user, unsigned group);
void change_mode(const char *path, unsigned mode);
void set_umask(unsigned mask);
int change_directory(const char *path);
int describe(int directory, const char *name, struct file *file);   /* a link itself; "" is what is open */
int open_below(int directory, const char *name);        /* a directory, never through a link */
long read_link(int directory, const char *name, char *target, size_t size);
void remove_file(const char *path);
int remove_below(int directory, const char *name, int is_directory);
int make_link(const char *path, const char *target);
void change_time(const char *path, long seconds, long nanoseconds);     /* of a link itself */

/* TCP */
int listen_on_loopback(unsigned port, int is_six);      /* a socket that never blocks, at 127.0.0.1 or ::1 */
int connect_to(unsigned address, unsigned port);
void send_at_once(int fd);                              /* without Nagle's algorithm */
void stop_sending(int fd);

/* terminals */
int open_terminal(unsigned *number);                    /* a new one, whose other end is /dev/pts/NUMBER */
void resize_terminal(int fd, unsigned rows, unsigned columns);
void take_terminal(int fd);                             /* as that of this session */

/* processes */
pid_t getpid(void);
pid_t getppid(void);
unsigned getuid(void);
unsigned getgid(void);
pid_t fork(void);
int execve(const char *path, char **words, char **environment);
int change_user(unsigned user, unsigned group, const unsigned *others, int count);
unsigned tenths_since_boot(void);                       /* of a second, with the time that the machine slept */
_Noreturn void leave(int code);
pid_t reap(int *status);                                /* a child that has ended; 0 if all run */
void usage_of_ended(unsigned *hundredths, unsigned *largest_kib);       /* of reaped children, and theirs */
int kill(pid_t pid, int signal);
void new_session(void);
void forbid_tracing(void);                              /* also by its own user; until it becomes another program */
void end_with_parent(void);
void adopt_orphans(void);                               /* of all descendants */

/* mounts */
int own_mounts(void);                                   /* a namespace, with copies of all that there are */
int mount(const char *source, const char *target, const char *kind, unsigned long flags, const char *options);
int close_for_writing(const char *top);                 /* a mount, and all below it */
int identity_of(const char *path, unsigned long long numbers[3]);       /* major, minor, inode */

/* signals */
void block_signals(void);
void unblock_signals(void);
int next_signal(void);                                  /* waits for one of those that are blocked */
int open_signals(void);                                 /* a descriptor that gives them, and never blocks */
void reset_signal(int signal);

void *memcpy(void *restrict to, const void *restrict from, size_t count);

/* More room for an array of `count` bytes, `size` in all; NULL if there is no memory. None of it is given back. */
void *grow(const void *array, size_t count, size_t size);

#endif
