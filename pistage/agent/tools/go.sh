#!/bin/sh
# Starts the Go of the environment $1, for the architecture $2, with the arguments $3…. The official Go turns cgo off for
# another platform and without a C compiler, whereas that of conda-forge always has it on.

pistage_go=$1/go/bin/.go pistage_native=linux/$2
pistage_os=${GOOS:-} pistage_arch=${GOARCH:-} pistage_cgo=${CGO_ENABLED:-} pistage_cc=${CC:-}
shift 2
pistage_file=${GOENV:-${XDG_CONFIG_HOME:-$HOME/.config}/go/env} # written by `go env -w`
if [ -r "$pistage_file" ]; then
  while IFS='=' read -r pistage_name pistage_value; do
    case $pistage_name in
      GOOS) pistage_os=${pistage_os:-$pistage_value} ;;
      GOARCH) pistage_arch=${pistage_arch:-$pistage_value} ;;
      CGO_ENABLED) pistage_cgo=${pistage_cgo:-$pistage_value} ;;
      CC) pistage_cc=${pistage_cc:-$pistage_value} ;;
    esac
  done <"$pistage_file"
fi
if [ -z "$pistage_cgo" ]; then
  [ "${pistage_os:-linux}/${pistage_arch:-${pistage_native#*/}}" = "$pistage_native" ] || export CGO_ENABLED=0
  [ -n "$pistage_cc" ] || command -v gcc >/dev/null || export CGO_ENABLED=0
fi
exec "$pistage_go" "$@"
