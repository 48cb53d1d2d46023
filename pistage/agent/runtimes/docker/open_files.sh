#!/bin/sh
# Raises the soft limit of open files, like `raise_open_files` in supervisor/kernel.c. open_files.py sets the variable.

# shellcheck disable=SC3045 # every shell that images have as /bin/sh knows these options
{ ulimit -Sn "${pistage_files_max:?}" || ulimit -Sn "$(ulimit -Hn)" || :; } 2>/dev/null
