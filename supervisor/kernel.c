/* The entry point and the system calls for each architecture. Sources: the syscall(2) manual page, and the numbers
 * and structures in the kernel's user-space headers (include/uapi, arch/…/include/uapi). */

#include "kernel.h"

/* BEGIN is the entry code: it passes `begin` the address of argc, which is followed by the arguments and the
 * environment. CALL is the system call instruction. REGISTERS names the registers for the call number and five
 * arguments, RESULT the one with the result, and LOST the other clobbered registers. PICK selects this
 * architecture's column from a row of the tables below. */
#if defined __x86_64__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) amd64
#define BEGIN "xor %ebp, %ebp; mov %rsp, %rdi; and $-16, %rsp; call begin"
#define CALL "syscall"
#define REGISTERS(of) of("rax", "rdi", "rsi", "rdx", "r10", "r8")
#define RESULT number_
#define LOST "rcx", "r11",
#elif defined __i386__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) i386
#define BEGIN "xor %ebp, %ebp; mov %esp, %eax; and $-16, %esp; sub $12, %esp; push %eax; call begin"
#define CALL "int $0x80"
#define REGISTERS(of) of("eax", "ebx", "ecx", "edx", "esi", "edi")
#define RESULT number_
#define LOST
#elif defined __arm__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) arm
#define BEGIN "mov r0, sp; bic sp, sp, #7; bl begin"
#define CALL "svc 0"
#define REGISTERS(of) of("r7", "r0", "r1", "r2", "r3", "r4")
#define RESULT a_
#define LOST
#elif defined __aarch64__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) generic
#define BEGIN "mov x0, sp; bl begin"
#define CALL "svc 0"
#define REGISTERS(of) of("x8", "x0", "x1", "x2", "x3", "x4")
#define RESULT a_
#define LOST
#elif defined __riscv
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) generic
#define BEGIN "mv a0, sp; call begin"
#define CALL "ecall"
#define REGISTERS(of) of("a7", "a0", "a1", "a2", "a3", "a4")
#define RESULT a_
#define LOST
#elif defined __powerpc64__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) ppc64le
#define BEGIN "lis 2, .TOC.@ha; addi 2, 2, .TOC.@l; mr 3, 1; clrrdi 1, 1, 4; li 0, 0; stdu 0, -32(1); bl begin; nop"
#define CALL "sc; bns+ 1f; neg 3, 3; 1:" /* a flag signals an error */
#define REGISTERS(of) of("r0", "r3", "r4", "r5", "r6", "r7")
#define RESULT a_
#define LOST "r8", "r9", "r10", "r11", "r12", "ctr", "xer", "cr0", "cr1", "cr5", "cr6", "cr7",
#elif defined __s390x__
#define PICK(amd64, i386, arm, generic, ppc64le, s390x) s390x
#define BEGIN "lgr %r2, %r15; aghi %r15, -160; xc 0(8, %r15), 0(%r15); brasl %r14, begin"
#define CALL "svc 0"
#define REGISTERS(of) of("r1", "r2", "r3", "r4", "r5", "r6")
#define RESULT a_
#define LOST
#endif

enum {
    READ = PICK(0, 3, 3, 63, 3, 3),
    WRITE = PICK(1, 4, 4, 64, 4, 4),
    OPENAT = PICK(257, 295, 322, 56, 286, 288),
    CLOSE = PICK(3, 6, 6, 57, 6, 6),
    DUP3 = PICK(292, 330, 358, 24, 316, 326),
    PIPE2 = PICK(293, 331, 359, 59, 317, 325),
    MEMFD_CREATE = PICK(319, 356, 385, 279, 360, 350),
    LSEEK = PICK(8, 140, 140, 62, 19, 19), /* _llseek on 32-bit architectures */
    IOCTL = PICK(16, 54, 54, 29, 54, 54),
    FCNTL = PICK(72, 55, 55, 25, 55, 55),
    MADVISE = PICK(28, 219, 220, 233, 205, 219),
    FLOCK = PICK(73, 143, 143, 32, 143, 143),
    PPOLL = PICK(271, 309, 336, 73, 281, 302),
    GETDENTS64 = PICK(217, 220, 217, 61, 202, 220),
    FACCESSAT = PICK(269, 307, 334, 48, 298, 300),
    MKDIRAT = PICK(258, 296, 323, 34, 287, 289),
    NEWFSTATAT = PICK(262, 300, 327, 79, 291, 293), /* fstatat64 on 32-bit architectures */
    FCHOWNAT = PICK(260, 298, 325, 54, 289, 291),
    FCHMOD = PICK(91, 94, 94, 52, 94, 94),
    FCHMODAT = PICK(268, 306, 333, 53, 297, 299),
    UNLINKAT = PICK(263, 301, 328, 35, 292, 294),
    READLINKAT = PICK(267, 305, 332, 78, 296, 298),
    SYMLINKAT = PICK(266, 304, 331, 36, 295, 297),
    UTIMENSAT = PICK(280, 320, 348, 88, 304, 315),
    STATX = PICK(332, 383, 397, 291, 383, 379),
    UMASK = PICK(95, 60, 60, 166, 60, 60),
    CHDIR = PICK(80, 12, 12, 49, 12, 12),
    GETPID = PICK(39, 20, 20, 172, 20, 20),
    GETPPID = PICK(110, 64, 64, 173, 64, 64),
    GETUID = PICK(102, 199, 199, 174, 24, 199),
    GETGID = PICK(104, 200, 200, 176, 47, 200),
    SETUID = PICK(105, 213, 213, 146, 23, 213),
    SETGID = PICK(106, 214, 214, 144, 46, 214),
    SETGROUPS = PICK(116, 206, 206, 159, 81, 206),
    CLOCK_GETTIME = PICK(228, 265, 263, 113, 246, 260),
    CLONE = PICK(56, 120, 120, 220, 120, 120),
    EXECVE = PICK(59, 11, 11, 221, 11, 11),
    EXIT_GROUP = PICK(231, 252, 248, 94, 234, 248),
    ACCEPT4 = PICK(288, 364, 366, 242, 344, 364),
    SOCKET = PICK(41, 359, 281, 198, 326, 359),
    BIND = PICK(49, 361, 282, 200, 327, 361),
    CONNECT = PICK(42, 362, 283, 203, 328, 362),
    LISTEN = PICK(50, 363, 284, 201, 329, 363),
    SETSOCKOPT = PICK(54, 366, 294, 208, 339, 366),
    SHUTDOWN = PICK(48, 373, 293, 210, 338, 373),
    UNSHARE = PICK(272, 310, 337, 97, 282, 303),
    MOUNT = PICK(165, 21, 21, 40, 21, 21),
    MOUNT_SETATTR = 442,
    WAIT4 = PICK(61, 114, 114, 260, 114, 114),
    PRLIMIT64 = PICK(302, 340, 369, 261, 325, 334),
    GETRUSAGE = PICK(98, 77, 77, 165, 77, 77),
    KILL = PICK(62, 37, 37, 129, 37, 37),
    SETSID = PICK(112, 66, 66, 157, 66, 66),
    PRCTL = PICK(157, 172, 172, 167, 171, 172),
    BRK = PICK(12, 45, 45, 214, 45, 45),
    RT_SIGACTION = PICK(13, 174, 174, 134, 173, 174),
    RT_SIGPROCMASK = PICK(14, 175, 175, 135, 174, 175),
    RT_SIGTIMEDWAIT = PICK(128, 177, 177, 137, 176, 177),
    SIGNALFD4 = PICK(289, 327, 355, 74, 313, 322),
};

enum {
    FIONREAD = PICK(0x541b, 0x541b, 0x541b, 0x541b, 0x4004667f, 0x541b),
    TIOCSCTTY = 0x540e,
    O_LARGEFILE = PICK(0, 0100000, 0400000, 0, 0, 0), /* implied on 64-bit architectures */
    MODE_AT = PICK(24, 16, 16, 16, 24, 24),           /* offsets in struct stat or stat64 */
    OWNER_AT = PICK(28, 24, 24, 24, 28, 28),
};

#define TIOCGPTN PICK(0x80045430, 0x80045430, 0x80045430, 0x80045430, 0x40045430, 0x80045430)
#define TIOCSPTLCK PICK(0x40045431, 0x40045431, 0x40045431, 0x40045431, 0x80045431, 0x40045431)
#define TIOCSWINSZ PICK(0x5414, 0x5414, 0x5414, 0x5414, 0x80087467, 0x5414)

enum { AT_FDCWD = HERE, F_SETFD = 2, F_GETFL = 3, F_SETFL = 4, FD_CLOEXEC = 1, LOCK_EX = 2 };
enum { AT_EMPTY_PATH = 0x1000, AT_SYMLINK_NOFOLLOW = 0x100, AT_REMOVEDIR = 0x200, STATX_BASIC_STATS = 0x7ff };
enum { CLOCK_BOOTTIME = 7, RUSAGE_CHILDREN = -1, RLIMIT_NOFILE = 7, OPEN_FILES_MAX = 1048576 };
enum { SIGCHLD = 17, SIG_SETMASK = 2, WNOHANG = 1, PR_SET_PDEATHSIG = 1, PR_SET_CHILD_SUBREAPER = 36 };
enum { PR_SET_DUMPABLE = 4, CLONE_NEWNS = 0x20000, AT_RECURSIVE = 0x8000, MOUNT_ATTR_RDONLY = 1 };

static const unsigned long long every_signal = ~0ULL, no_signal = 0;

/* --- entry point and calls ------------------------------------------------------------------------------- */

int main(int count, char **words);
char **environ;

__asm__(".text; .globl _start; _start: " BEGIN);

[[gnu::used, noreturn]] void begin(long *start) {
    char **words = (char **)(start + 1);
    environ = words + *start + 1;
    leave(main(*start, words));
}

static long call_kernel(long number, long a, long b, long c, long d, long e) {
#define HOLD(in_number, in_a, in_b, in_c, in_d, in_e)                                \
    register long number_ __asm__(in_number) = number, a_ __asm__(in_a) = a;         \
    register long b_ __asm__(in_b) = b, c_ __asm__(in_c) = c, d_ __asm__(in_d) = d;  \
    register long e_ __asm__(in_e) = e
    REGISTERS(HOLD);
    __asm__ volatile(CALL : "+r"(number_), "+r"(a_), "+r"(b_), "+r"(c_), "+r"(d_), "+r"(e_) : : LOST "cc", "memory");
    return RESULT;
}

/* Make a system call, passing zero for omitted arguments. */
#define ask(...) ask_with(__VA_ARGS__, 0, 0, 0, 0, 0, 0)
#define ask_with(number, a, b, c, d, e, ...) call_kernel(number, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e))

/* --- files ------------------------------------------------------------------------------------------------ */

int open(const char *path, int flags) { return ask(OPENAT, AT_FDCWD, path, flags | O_LARGEFILE, 0644); }

int create_private(const char *path) {
    return ask(OPENAT, AT_FDCWD, path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_LARGEFILE, 0600);
}

int create_in_memory(void) { return ask(MEMFD_CREATE, "step"); }
long read(int fd, void *bytes, size_t count) { return ask(READ, fd, bytes, count); }
long write(int fd, const void *bytes, size_t count) { return ask(WRITE, fd, bytes, count); }
int close(int fd) { return ask(CLOSE, fd); }
void copy_fd(int fd, int to) { ask(DUP3, fd, to); }
int accept_link(int listener) { return ask(ACCEPT4, listener); }
int make_pipe(int ends[2]) { return ask(PIPE2, ends, O_CLOEXEC); }

void skip_to(int fd, unsigned long long offset) {
    unsigned long long reached;
    if (sizeof(long) == 8) ask(LSEEK, fd, offset);
    else ask(LSEEK, fd, offset >> 32, offset, &reached);
}

int bytes_waiting(int pipe) {
    int count = 0;
    ask(IOCTL, pipe, FIONREAD, &count);
    return count;
}

void close_on_exec(int fd) { ask(FCNTL, fd, F_SETFD, FD_CLOEXEC); }
void lock(int fd) { ask(FLOCK, fd, LOCK_EX); }
void resize_pipe(int fd, int size) { ask(FCNTL, fd, 1031 /* F_SETPIPE_SZ */, size); }

void never_block(int fd) { ask(FCNTL, fd, F_SETFL, ask(FCNTL, fd, F_GETFL) | O_NONBLOCK); }

int poll(struct pollfd *waits, int count, int most_ms) {
    long most[2] = {most_ms / 1000, most_ms % 1000 * 1000000L}; /* s, ns */
    return ask(PPOLL, waits, count, most_ms < 0 ? nullptr : most);
}

long list_directory(int fd, void *entries, size_t size) { return ask(GETDENTS64, fd, entries, size); }
int is_there(const char *path) { return !ask(FACCESSAT, AT_FDCWD, path); }
int make_directory(const char *path) { return ask(MKDIRAT, AT_FDCWD, path, 0755); }

int owner_and_mode(const char *path, unsigned *owner, unsigned *mode) {
    unsigned long long found[32];
    int error = ask(NEWFSTATAT, AT_FDCWD, path, found);
    *owner = ((unsigned *)found)[OWNER_AT / 4];
    *mode = ((unsigned *)found)[MODE_AT / 4];
    return error;
}

void change_owner(const char *path, unsigned user, unsigned group) { ask(FCHOWNAT, AT_FDCWD, path, user, group); }
void change_mode(const char *path, unsigned mode) { ask(FCHMODAT, AT_FDCWD, path, mode); }
void set_umask(unsigned mask) { ask(UMASK, mask); }
int change_directory(const char *path) { return ask(CHDIR, path); }

/* Use statx, because its structure has the same layout on all supported architectures. */
int describe(int directory, const char *name, struct file *file) {
    unsigned long long found[32];
    int error = ask(STATX, directory, name, AT_SYMLINK_NOFOLLOW | AT_EMPTY_PATH, STATX_BASIC_STATS, found);
    file->mode = ((unsigned short *)found)[14];
    file->size = found[5];
    file->seconds = found[14];
    file->nanoseconds = ((unsigned *)found)[30];
    file->inode = found[4];
    file->user = ((unsigned *)found)[5];
    file->group = ((unsigned *)found)[6];
    file->ctime_seconds = found[12];
    file->ctime_nanoseconds = ((unsigned *)found)[26];
    return error;
}

int open_below(int directory, const char *name) {
    return ask(OPENAT, directory, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC | O_LARGEFILE);
}

int open_file_below(int directory, const char *name) {
    return ask(OPENAT, directory, name, O_RDONLY | O_NONBLOCK | O_NOFOLLOW | O_CLOEXEC | O_LARGEFILE);
}

long read_link(int directory, const char *name, char *target, size_t size) {
    return ask(READLINKAT, directory, name, target, size);
}

void remove_file(const char *path) { ask(UNLINKAT, AT_FDCWD, path); }

int remove_below(int directory, const char *name, int is_directory) {
    return ask(UNLINKAT, directory, name, is_directory ? AT_REMOVEDIR : 0);
}

int make_link(const char *path, const char *target) { return ask(SYMLINKAT, target, AT_FDCWD, path); }

void change_time(const char *path, long seconds, long nanoseconds) {
    long times[4] = {seconds, nanoseconds, seconds, nanoseconds}; /* access time, modification time */
    ask(UTIMENSAT, AT_FDCWD, path, times, AT_SYMLINK_NOFOLLOW);
}

void change_link_owner(const char *path, unsigned user, unsigned group) {
    ask(FCHOWNAT, AT_FDCWD, path, user, group, AT_SYMLINK_NOFOLLOW);
}

void change_open_owner(int fd, unsigned user, unsigned group) { ask(FCHOWNAT, fd, "", user, group, AT_EMPTY_PATH); }

void change_open_mode_and_time(int fd, unsigned mode, long seconds, long nanoseconds) {
    long times[4] = {seconds, nanoseconds, seconds, nanoseconds};
    ask(FCHMOD, fd, mode);
    ask(UTIMENSAT, fd, 0, times);
}

/* --- TCP -------------------------------------------------------------------------------------------------- */

enum { AF_INET = 2, AF_INET6 = 10, SOCK_STREAM = 1, SOL_SOCKET = 1, SO_REUSEADDR = 2, IPPROTO_TCP = 6, TCP_NODELAY = 1 };
enum { SHUT_WR = 1, BACKLOG = 4096 };

struct address {                /* sockaddr_in6, whose start doubles as sockaddr_in; in network byte order */
    unsigned short family;
    unsigned char port[2], four[4], six[16], scope[4];
};

static const int on = 1;

static int socket_or_error(int fd, int error) {
    if (error) close(fd);
    return error ? error : fd;
}

int listen_on_loopback(unsigned port, int is_six) {
    static struct address both[2] = {{.family = AF_INET, .four = {127, 0, 0, 1}}, {.family = AF_INET6, .six[15] = 1}};
    struct address *own = &both[is_six];
    own->port[0] = port >> 8, own->port[1] = port;
    int fd = ask(SOCKET, own->family, SOCK_STREAM | O_NONBLOCK);
    if (fd < 0) return fd;
    ask(SETSOCKOPT, fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    int error = ask(BIND, fd, own, sizeof *own);
    return socket_or_error(fd, error ? error : ask(LISTEN, fd, BACKLOG));
}

int connect_to(unsigned address, unsigned port) {
    static struct address other = {.family = AF_INET};
    other.port[0] = port >> 8, other.port[1] = port;
    for (int at = 0; at < 4; at++) other.four[at] = address >> 8 * (3 - at);
    int fd = ask(SOCKET, AF_INET, SOCK_STREAM);
    return fd < 0 ? fd : socket_or_error(fd, ask(CONNECT, fd, &other, sizeof other));
}

void send_at_once(int fd) { ask(SETSOCKOPT, fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on); }
void stop_sending(int fd) { ask(SHUTDOWN, fd, SHUT_WR); }

/* --- terminals -------------------------------------------------------------------------------------------- */

int open_terminal(unsigned *number) {
    int is_locked = 0, fd = open("/dev/ptmx", O_RDWR | O_NOCTTY | O_CLOEXEC);
    int error = fd < 0 ? fd : ask(IOCTL, fd, TIOCSPTLCK, &is_locked);
    if (!error) error = ask(IOCTL, fd, TIOCGPTN, number);
    return error ? error : fd;
}

void resize_terminal(int fd, unsigned rows, unsigned columns) {
    unsigned short size[4] = {rows, columns, 0, 0};
    ask(IOCTL, fd, TIOCSWINSZ, size);
}

void take_terminal(int fd) { ask(IOCTL, fd, TIOCSCTTY); }

/* --- processes -------------------------------------------------------------------------------------------- */

pid_t getpid(void) { return ask(GETPID); }
pid_t getppid(void) { return ask(GETPPID); }
unsigned getuid(void) { return ask(GETUID); }
unsigned getgid(void) { return ask(GETGID); }
pid_t fork(void) { return PICK(1, 1, 1, 1, 1, 0) ? ask(CLONE, SIGCHLD) : ask(CLONE, 0, SIGCHLD); }
int execve(const char *path, char **words, char **environment) { return ask(EXECVE, path, words, environment); }

int change_user(unsigned user, unsigned group, const unsigned *others, int count) {
    int error = ask(SETGROUPS, count, others);
    if (!error) error = ask(SETGID, group);
    return error ? error : ask(SETUID, user);
}

unsigned tenths_since_boot(void) {
    long now[2] = {0, 0}; /* s, ns */
    ask(CLOCK_GETTIME, CLOCK_BOOTTIME, now);
    return 10 * now[0] + (unsigned)now[1] / 100000000;
}

[[noreturn]] void leave(int code) {
    for (;;) ask(EXIT_GROUP, code);
}

void usage_of_ended(unsigned *hundredths, unsigned *largest_kib) {
    unsigned long usage[18];           /* struct rusage: user time (s, µs), system time (s, µs), peak RSS, … */
    ask(GETRUSAGE, RUSAGE_CHILDREN, usage);
    *hundredths = 100 * (usage[0] + usage[2]) + (unsigned)(usage[1] + usage[3]) / 10000;
    *largest_kib = usage[4];
}

pid_t reap(int *status) { return ask(WAIT4, -1, status, WNOHANG); }
int kill(pid_t pid, int signal) { return ask(KILL, pid, signal); }
void new_session(void) { ask(SETSID); }

void raise_open_files(void) {
    struct {
        unsigned long long soft, hard;
    } limit;
    if (ask(PRLIMIT64, 0, RLIMIT_NOFILE, 0, &limit)) return;
    limit.soft = limit.hard < OPEN_FILES_MAX ? limit.hard : OPEN_FILES_MAX;
    ask(PRLIMIT64, 0, RLIMIT_NOFILE, &limit);
}

void forbid_tracing(void) { ask(PRCTL, PR_SET_DUMPABLE, 0); }
void end_with_parent(void) { ask(PRCTL, PR_SET_PDEATHSIG, SIGKILL); }
void adopt_orphans(void) { ask(PRCTL, PR_SET_CHILD_SUBREAPER, 1); }

/* --- mounts ----------------------------------------------------------------------------------------------- */

int own_mounts(void) { return ask(UNSHARE, CLONE_NEWNS); }

int mount(const char *source, const char *target, const char *kind, unsigned long flags, const char *options) {
    return ask(MOUNT, source, target, kind, flags, options);
}

int close_for_writing(const char *top) {
    unsigned long long change[4] = {MOUNT_ATTR_RDONLY, 0, 0, 0}; /* struct mount_attr */
    return ask(MOUNT_SETATTR, AT_FDCWD, top, AT_RECURSIVE, change, sizeof change);
}

int identity_of(const char *path, unsigned long long numbers[3]) {
    unsigned long long found[32];
    int error = ask(STATX, AT_FDCWD, path, 0, STATX_BASIC_STATS, found);
    numbers[0] = ((unsigned *)found)[34];
    numbers[1] = ((unsigned *)found)[35];
    numbers[2] = found[4];
    return error;
}

/* --- signals ---------------------------------------------------------------------------------------------- */

void block_signals(void) { ask(RT_SIGPROCMASK, SIG_SETMASK, &every_signal, 0, sizeof every_signal); }
void unblock_signals(void) { ask(RT_SIGPROCMASK, SIG_SETMASK, &no_signal, 0, sizeof no_signal); }
int next_signal(void) { return ask(RT_SIGTIMEDWAIT, &every_signal, 0, 0, sizeof every_signal); }
int open_signals(void) { return ask(SIGNALFD4, -1, &every_signal, sizeof every_signal, O_CLOEXEC | O_NONBLOCK); }

void reset_signal(int signal) {
    static const unsigned long long as_at_first[4]; /* all zeros means SIG_DFL in every architecture's layout */
    ask(RT_SIGACTION, signal, as_at_first, 0, sizeof every_signal);
}

/* --- memory ----------------------------------------------------------------------------------------------- */

/* The compiler emits calls to these functions to copy or clear structures and arrays. */
void *memcpy(void *restrict to, const void *restrict from, size_t count) {
    for (size_t at = 0; at < count; at++) ((char *)to)[at] = ((const char *)from)[at];
    return to;
}

void *memset(void *to, int value, size_t count) {
    for (size_t at = 0; at < count; at++) ((char *)to)[at] = value;
    return to;
}

int discard_pages(void *start, size_t size) { return ask(MADVISE, start, size, 4); }   /* MADV_DONTNEED */

void *grow(const void *array, size_t count, size_t size) {
    static char *end;
    if (!end) end = (char *)((ask(BRK, 0) + 15) & -16);
    char *room = end, *after = room + ((size + 15) & -16);
    if ((char *)ask(BRK, after) < after) return nullptr;
    end = after;
    return memcpy(room, array, count);
}
