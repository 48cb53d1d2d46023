#!/bin/sh
# Stands for a program of conda-forge's C toolchain, such as x86_64-conda-linux-gnu-cc, and runs that of the image.
# If the image has none, it runs the one that some tool depends on.

pistage_name=${0##*-linux-gnu-}
if command -v "$pistage_name" >/dev/null; then
  exec "$pistage_name" "$@"
fi
IFS=:
for pistage_directory in $PATH; do
  case $pistage_directory in */.compilers) continue ;; esac
  [ ! -x "$pistage_directory/${0##*/}" ] || exec "$pistage_directory/${0##*/}" "$@"
done
echo "${0##*/}: the image has no $pistage_name: use an image with a C compiler, such as buildpack-deps" >&2
exit 127
