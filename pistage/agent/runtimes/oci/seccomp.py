"""The seccomp profile for containers: the system calls that Docker allows with its default capabilities.

The calls for mounts, namespaces, modules, keyrings, BPF, io_uring and setting the clock fail with EPERM. Every other
call fails with ENOSYS, on which C libraries fall back to an older call. That includes `clone3`, whose flags a filter
cannot read. runc ignores names that an architecture does not have.
"""

from __future__ import annotations

import errno
import functools
from typing import Any, Final

#: Allowed system calls by topic, including their 32-bit variants.
_ALLOWED: Final = {
    "descriptors": "close close_range dup dup2 dup3 fcntl fcntl64 flock ioctl pipe pipe2 eventfd eventfd2 memfd_create",
    "contents": """read readv pread64 preadv preadv2 write writev pwrite64 pwritev pwritev2 lseek _llseek sendfile
        sendfile64 splice tee vmsplice copy_file_range truncate truncate64 ftruncate ftruncate64 fallocate readahead
        fadvise64 fadvise64_64 sync syncfs fsync fdatasync sync_file_range cachestat""",
    "asynchronous contents": "io_setup io_destroy io_submit io_cancel io_getevents io_pgetevents io_pgetevents_time64",
    "names": """open openat openat2 creat mkdir mkdirat rmdir mknod mknodat link linkat symlink symlinkat readlink
        readlinkat unlink unlinkat rename renameat renameat2 getdents getdents64 getcwd chdir fchdir chroot""",
    "properties of files": """stat stat64 lstat lstat64 fstat fstat64 fstatat64 newfstatat statx statfs statfs64 fstatfs
        fstatfs64 access faccessat faccessat2 umask chmod fchmod fchmodat fchmodat2 chown chown32 lchown lchown32 fchown
        fchown32 fchownat utime utimes futimesat utimensat utimensat_time64 getxattr lgetxattr fgetxattr setxattr
        lsetxattr fsetxattr listxattr llistxattr flistxattr removexattr lremovexattr fremovexattr getxattrat
        setxattrat listxattrat removexattrat name_to_handle_at statmount listmount""",
    "waiting": """poll ppoll ppoll_time64 select _newselect pselect6 pselect6_time64 epoll_create epoll_create1
        epoll_ctl epoll_wait epoll_pwait epoll_pwait2 inotify_init inotify_init1 inotify_add_watch inotify_rm_watch
        futex futex_time64 futex_wait futex_waitv futex_wake futex_requeue get_robust_list set_robust_list""",
    "memory": """brk mmap mmap2 munmap mremap mprotect madvise msync mincore mlock mlock2 mlockall munlock munlockall
        membarrier remap_file_pages pkey_alloc pkey_free pkey_mprotect memfd_secret process_mrelease mseal
        map_shadow_stack""",
    "processes": """fork vfork execve execveat exit exit_group wait4 waitid waitpid getpid getppid gettid getpgid
        getpgrp setpgid getsid setsid set_tid_address get_thread_area set_thread_area rseq prctl pidfd_open ptrace
        process_vm_readv process_vm_writev""",
    "restricting oneself": """capget capset seccomp landlock_create_ruleset landlock_add_rule landlock_restrict_self
        getrlimit ugetrlimit setrlimit prlimit64""",
    "users": """getuid getuid32 geteuid geteuid32 getresuid getresuid32 setuid setuid32 setreuid setreuid32 setresuid
        setresuid32 setfsuid setfsuid32 getgid getgid32 getegid getegid32 getresgid getresgid32 setgid setgid32 setregid
        setregid32 setresgid setresgid32 setfsgid setfsgid32 getgroups getgroups32 setgroups setgroups32""",
    "scheduling": """sched_yield sched_getaffinity sched_setaffinity sched_getattr sched_setattr sched_getparam
        sched_setparam sched_getscheduler sched_setscheduler sched_get_priority_min sched_get_priority_max
        sched_rr_get_interval sched_rr_get_interval_time64 getpriority setpriority ioprio_get ioprio_set getcpu""",
    "signals": """kill tkill tgkill pidfd_send_signal pause restart_syscall sigaltstack signalfd signalfd4 sigprocmask
        sigreturn rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_tgsigqueueinfo rt_sigreturn rt_sigsuspend
        rt_sigtimedwait rt_sigtimedwait_time64""",
    "time": """time times gettimeofday clock_gettime clock_gettime64 clock_getres clock_getres_time64 adjtimex
        clock_adjtime clock_adjtime64 nanosleep clock_nanosleep clock_nanosleep_time64 alarm getitimer setitimer
        timer_create timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64
        timerfd_create timerfd_gettime timerfd_gettime64 timerfd_settime timerfd_settime64""",
    "sockets": """socketcall socketpair bind listen accept accept4 connect shutdown getsockname getpeername getsockopt
        setsockopt send sendto sendmsg sendmmsg recv recvfrom recvmsg recvmmsg recvmmsg_time64""",
    "between processes": """ipc shmget shmat shmdt shmctl semget semop semctl semtimedop semtimedop_time64 msgget msgsnd
        msgrcv msgctl mq_open mq_unlink mq_notify mq_getsetattr mq_timedsend mq_timedsend_time64 mq_timedreceive
        mq_timedreceive_time64""",
    "the machine": "uname sysinfo getrusage getrandom",
}
_FORBIDDEN: Final = """mount umount umount2 mount_setattr move_mount open_tree fsopen fsconfig fsmount fspick pivot_root
    unshare setns init_module finit_module delete_module kexec_load kexec_file_load reboot swapon swapoff add_key keyctl
    request_key bpf perf_event_open userfaultfd io_uring_setup io_uring_enter io_uring_register settimeofday stime
    clock_settime clock_settime64 sethostname setdomainname acct quotactl quotactl_fd syslog vhangup iopl ioperm kcmp
    open_by_handle_at fanotify_init fanotify_mark pidfd_getfd process_madvise get_mempolicy set_mempolicy mbind
    migrate_pages move_pages"""
_ARM: Final = "arm_fadvise64_64 arm_sync_file_range sync_file_range2 breakpoint cacheflush set_tls"
#: For each image architecture: libseccomp's names for the ABIs that run on it, and its specific system calls.
_ARCHITECTURES: Final = {
    "amd64": ("X86_64 X86", "arch_prctl modify_ldt uretprobe"),
    "386": ("X86", "modify_ldt"),
    "arm64": ("AARCH64 ARM", _ARM),
    "arm": ("ARM", _ARM),
    "ppc64le": ("PPC64LE", "sync_file_range2 swapcontext"),
    "riscv64": ("RISCV64", "riscv_flush_icache riscv_hwprobe"),
    "s390x": ("S390X", "s390_runtime_instr"),
}
_NEW_NAMESPACES: Final = 0x7E02_0000  # the flags CLONE_NEW… of `clone`
# The allowed arguments of `personality`: Linux and 32-bit Linux, each with and without UNAME26, and the value that
# queries the current setting.
_PERSONALITIES: Final = (0, 0x8, 0x2_0000, 0x2_0008, 0xFFFF_FFFF)
#: The first socket family that is blocked. The later ones include AF_VSOCK, which no namespace confines.
_AF_ALG: Final = 38
_ALLOW: Final = {"action": "SCMP_ACT_ALLOW"}
_EPERM: Final = {"action": "SCMP_ACT_ERRNO", "errnoRet": errno.EPERM}


@functools.cache
def seccomp_profile(architecture: str) -> dict[str, Any]:
    """Return `linux.seccomp` for a container's specification. The result is cached and must not be modified."""
    abis, specific_calls = _ARCHITECTURES[architecture]
    flags_at = 1 if architecture == "s390x" else 0  # which argument of `clone` has the flags
    # `clone` is allowed only if it creates no namespace. A single rule cannot match "any of these flags is set", so
    # each flag gets its own EPERM rule.
    namespace_flags = [1 << bit for bit in range(32) if _NEW_NAMESPACES & (1 << bit)]
    return {
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": errno.ENOSYS,
        "architectures": [f"SCMP_ARCH_{name}" for name in abis.split()],
        "syscalls": [
            {"names": " ".join([*_ALLOWED.values(), specific_calls]).split(), "action": "SCMP_ACT_ALLOW"},
            _call_if("clone", "MASKED_EQ", _NEW_NAMESPACES, index=flags_at) | _ALLOW,
            *(_call_if("personality", "EQ", one) | _ALLOW for one in _PERSONALITIES),
            _call_if("socket", "LT", _AF_ALG) | _ALLOW,
            _call_if("socket", "GE", _AF_ALG) | _EPERM,
            {"names": _FORBIDDEN.split(), **_EPERM},
            *(_call_if("clone", "MASKED_EQ", flag, index=flags_at, masked=flag) | _EPERM for flag in namespace_flags),
        ],
    }


def _call_if(name: str, comparison: str, value: int, *, index: int = 0, masked: int = 0) -> dict[str, Any]:
    """Return a rule, without its action, that matches a system call by comparing its argument `index` with `value`.

    For "MASKED_EQ", `value` is a mask, and the rule matches if `argument & value == masked`.
    """
    argument = {"index": index, "op": f"SCMP_CMP_{comparison}", "value": value, "valueTwo": masked}
    return {"names": [name], "args": [argument]}
