#!/bin/bash
# Makes `bash --posix +B` behave like dash, in whose place it runs a script that needs `pipefail`.
# Bash reserves UID, EUID and GROUPS unless it inherits them, so they arrive as empty variables if dash had none.
# $1 and $2 are the values that RANDOM and SECONDS had in dash.

[ -n "$UID" ] || unset UID
[ -n "$EUID" ] || unset EUID
[ -n "${GROUPS[0]}" ] || unset GROUPS
unset RANDOM SECONDS PISTAGE_LIKE_DASH
[ -z "$1" ] || export RANDOM="$1"
[ -z "$2" ] || export SECONDS="$2"
set --
echo() {
  { local - IFS=' ' && set +x; } 2>/dev/null
  if [ "${1-}" = -n ]; then shift && printf %b "$*"; else printf '%b\n' "$*"; fi
}
