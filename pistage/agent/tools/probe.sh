#!/bin/sh -e
# Prints the architecture and the glibc version of a container. Fails if it has no glibc.

if [ -e /lib64/ld-linux-x86-64.so.2 ] || [ -e /lib/ld-linux-aarch64.so.1 ]; then
  echo "$(uname -m) $(getconf GNU_LIBC_VERSION 2>/dev/null || echo glibc)"
else
  exit 1
fi
