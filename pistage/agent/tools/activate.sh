#!/bin/sh
# Runs the command $3… with the tools in $1/env. If $2 is not empty, it first logs their versions.
# shellcheck disable=SC1090 # the scripts belong to packages

export CONDA_PREFIX="$1/env"
[ -z "$2" ] || echo "tools:$(cat "$CONDA_PREFIX/.versions")" >&2
# An earlier step may have exported a PATH with other tools, or with a virtual environment before these.
pistage_rest=$PATH: pistage_kept=
while [ -n "$pistage_rest" ]; do
  pistage_file=${pistage_rest%%:*} pistage_rest=${pistage_rest#*:}
  case $pistage_file in "$1"/*) ;; /pistage/tools-*) continue ;; esac
  pistage_kept=$pistage_kept:$pistage_file
done
PATH=${pistage_kept#:}
case :$PATH: in *":$CONDA_PREFIX/bin:"*) ;; *) export PATH="$CONDA_PREFIX/bin:$PATH" ;; esac
for pistage_file in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt "$1/ca.pem"; do
  [ ! -s "$pistage_file" ] || export SSL_CERT_FILE="${SSL_CERT_FILE:-$pistage_file}"
done
[ ! -x "$CONDA_PREFIX/bin/node" ] || export NODE_EXTRA_CA_CERTS="${NODE_EXTRA_CA_CERTS:-$SSL_CERT_FILE}"
pistage_activate() {
  for pistage_file in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do
    [ ! -f "$pistage_file" ] || . "$pistage_file"
  done
}
pistage_activate </dev/null >/dev/null
[ ! -x "$CONDA_PREFIX/bin/go" ] || export GOTOOLCHAIN="${GOTOOLCHAIN:-local}" # or Go may download another version
# conda-forge's Go expects conda-forge's C compiler. The official Go uses gcc, or turns cgo off without it.
if [ -x "$CONDA_PREFIX/bin/go" ] && [ -z "${CC:-}" ]; then
  if command -v gcc >/dev/null; then export CC=gcc CXX="${CXX:-g++}"; else export CGO_ENABLED="${CGO_ENABLED:-0}"; fi
fi
# conda-forge's linker for Rust does not find the image's libraries.
if [ -x "$CONDA_PREFIX/bin/cargo" ] && command -v cc >/dev/null; then
  case ${CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER:-} in *-conda-*) unset CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER ;; esac
  case ${CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER:-} in *-conda-*) unset CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER ;; esac
fi
# node-gyp would download the headers that are already here. A newer npm warns about the older variable.
pistage_file=$CONDA_PREFIX/lib/node_modules/npm/node_modules/node-gyp/lib/node-gyp.js
if [ -f "$pistage_file" ] && [ -z "${npm_config_nodedir+set}" ]; then
  if grep -q npm_package_config_node_gyp "$pistage_file"; then
    export npm_package_config_node_gyp_nodedir="$CONDA_PREFIX"
  else
    export npm_config_nodedir="$CONDA_PREFIX"
  fi
fi
unset CONDA_PREFIX # uv, Poetry and maturin would prefer it to the project's virtual environment
shift 2
exec "$@"
