"""The names of the standard library that Linux has and macOS lacks, according to typeshed, by module."""

_NAMES = {
    "fcntl": "F_ADD_SEALS F_GETLEASE F_GETPIPE_SZ F_NOTIFY F_SETLEASE F_SETPIPE_SZ FICLONE",
    "os": """MFD_CLOEXEC O_DIRECT O_NOATIME O_PATH O_TMPFILE P_PIDFD ST_NOATIME ST_NODEV ST_NODIRATIME
        ST_NOEXEC ST_RELATIME copy_file_range eventfd fdatasync getrandom getresgid getresuid getxattr listxattr
        memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate removexattr sched_getaffinity sched_setaffinity
        setns setresgid setresuid setxattr splice unshare waitid""",
    "resource": "RLIMIT_MSGQUEUE RLIMIT_NICE RUSAGE_THREAD prlimit",
    "select": "EPOLLIN POLLRDHUP epoll",
    "signal": "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": """AF_NETLINK AF_PACKET MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_PASSCRED SO_PEERCRED TCP_CORK TCP_INFO
        TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT""",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
LINUX_ONLY_NAMES = {module: frozenset(names.split()) for module, names in _NAMES.items()}
