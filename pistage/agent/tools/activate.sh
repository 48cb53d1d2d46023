#!/bin/sh
# Runs the command $5… with tools. $1 is the directory of their set, which has a CA bundle. If $2 is not empty, it first
# logs their versions. $3 names the variables that keep their values. $4 has a word DIRECTORY:PROGRAMS for each tool, and
# is empty if Pistage 0.6 has installed them all in $1/env. Every step pays for this script, so it avoids processes.
# shellcheck disable=SC1090 # the scripts belong to packages

pistage_first='' pistage_then='' pistage_last='' pistage_versions='' pistage_restore='' pistage_roots=$1
for pistage_word in $3 CONDA_PREFIX; do # uv, Poetry and maturin would prefer CONDA_PREFIX to a virtual environment
  eval "pistage_own_$pistage_word=\${$pistage_word-} pistage_file=\${$pistage_word+set}"
  if [ -n "$pistage_file" ]; then
    pistage_restore="$pistage_restore export $pistage_word=\"\$pistage_own_$pistage_word\";"
  else
    pistage_restore="$pistage_restore unset $pistage_word;"
  fi
done

# Plan the PATH. What pip, npm and Corepack add to a language's `bin` replaces a tool from another environment.
for pistage_word in $4; do
  CONDA_PREFIX=${pistage_word%%/.pistage/*} pistage_file=${pistage_word#*:}
  pistage_roots="$pistage_roots ${CONDA_PREFIX%/env}"
  [ -d "$pistage_file" ] || pistage_file=''
  [ -n "$pistage_last" ] || pistage_last=$CONDA_PREFIX/.pistage/.compilers
  if [ -d "$CONDA_PREFIX/.dependencies" ]; then
    case "$pistage_first " in *" $CONDA_PREFIX/bin "*) ;; *) pistage_first="$pistage_first $CONDA_PREFIX/bin" ;; esac
    pistage_first="$pistage_file $pistage_first" pistage_file=$CONDA_PREFIX/.dependencies
  else
    pistage_then="$pistage_then $pistage_file" pistage_file=$CONDA_PREFIX/bin
  fi
  case $pistage_last: in *":$pistage_file:"*) ;; *) pistage_last=$pistage_last:$pistage_file ;; esac
  read -r pistage_file <"${pistage_word%:*}/version" && pistage_versions="$pistage_versions $pistage_file"
done
[ -n "$4" ] || pistage_first=$1/env/bin pistage_versions=$(cat "$1/env/.versions")
[ -z "$2" ] || echo "tools:$pistage_versions" >&2

# An earlier step may have exported a PATH with other tools, or with a virtual environment before these.
pistage_rest=$PATH: pistage_kept='' pistage_new=''
while [ -n "$pistage_rest" ]; do
  pistage_file=${pistage_rest%%:*} pistage_rest=${pistage_rest#*:}
  case $pistage_file in
    /pistage/tools-*)
      case :$pistage_last: in *":$pistage_file:"*) continue ;; esac
      case " $pistage_first $pistage_then $pistage_roots " in *" ${pistage_file%%/env/*} "*) ;; *) continue ;; esac
      ;;
  esac
  pistage_kept=$pistage_kept:$pistage_file
done
for pistage_file in $pistage_first $pistage_then; do
  case $pistage_kept: in *":$pistage_file:"*) ;; *) pistage_new=$pistage_new$pistage_file: ;; esac
done
export PATH="$pistage_new${pistage_kept#:}${pistage_last:+:$pistage_last}"

for pistage_file in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt "$1/ca.pem"; do
  [ ! -s "$pistage_file" ] || export SSL_CERT_FILE="${SSL_CERT_FILE:-$pistage_file}"
done

# Sets the variables of a named tool, whose programs are in $1, and whose activation scripts are $2….
pistage_activate() {
  pistage_programs=$1
  shift
  for pistage_file; do
    [ ! -f "$pistage_file" ] || . "$pistage_file"
  done
  [ ! -x "$CONDA_PREFIX/bin/node" ] || export NODE_EXTRA_CA_CERTS="${NODE_EXTRA_CA_CERTS:-$SSL_CERT_FILE}"
  if [ -x "$pistage_programs/go" ] && [ -d "$CONDA_PREFIX/go" ]; then
    export GOROOT="$CONDA_PREFIX/go" GOTOOLCHAIN="${GOTOOLCHAIN:-local}" # or Go may download another version
  fi
  # conda-forge's linker for Rust does not find the image's libraries.
  if [ -x "$pistage_programs/cargo" ] && command -v cc; then
    case ${CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER:-} in *-conda-*) unset CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER ;; esac
    case ${CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER:-} in *-conda-*) unset CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER ;; esac
  fi
}
{
  for pistage_word in $4; do
    export CONDA_PREFIX="${pistage_word%%/.pistage/*}"
    pistage_activate "${pistage_word#*:}" "${pistage_word%:*}"/*.sh
  done
  if [ -z "$4" ]; then
    export CONDA_PREFIX="$1/env"
    pistage_activate "$1/env/bin" "$1"/env/etc/conda/activate.d/*.sh
    # That release did not send conda-forge's name for the C compiler to the image's.
    if [ -x "$1/env/bin/go" ] && [ -z "${CC:-}" ]; then
      if command -v gcc; then export CC=gcc CXX="${CXX:-g++}"; else export CGO_ENABLED="${CGO_ENABLED:-0}"; fi
    fi
    [ ! -d "$1/env/include/node" ] || export npm_config_nodedir="${npm_config_nodedir-$1/env}"
  fi
} </dev/null >/dev/null
eval "$pistage_restore"
shift 4
exec "$@"
