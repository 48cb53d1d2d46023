#!/usr/bin/env python3
"""Launch the browser in PISTAGE_TEST_BROWSER so that it cannot detect changes to this machine's networks.

Chromium drops its new connections whenever an IP address is added or removed, and concurrent tests create networks
constantly. It detects such changes through a netlink socket, which this wrapper blocks. test_connection_failures.py
tests dropped connections deliberately.
"""

import ctypes
import errno
import os
import socket
import sys

ALLOW, FAIL_WITH, EQUAL = 0x7FFF0000, 0x00050000, 4  # seccomp.h


class Comparison(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("operator", ctypes.c_int), ("values", ctypes.c_uint64 * 2))


def refuse_netlink() -> None:
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    call, family = seccomp.seccomp_syscall_resolve_name(b"socket"), Comparison(0, EQUAL, (socket.AF_NETLINK, 0))
    assert seccomp.seccomp_rule_add_array(rules, FAIL_WITH | errno.EAFNOSUPPORT, call, 1, ctypes.byref(family)) == 0
    assert seccomp.seccomp_load(rules) == 0


if __name__ == "__main__":
    refuse_netlink()
    browser = os.environ["PISTAGE_TEST_BROWSER"]
    os.execv(browser, [browser, *sys.argv[1:]])
