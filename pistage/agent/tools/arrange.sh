#!/bin/sh -e
# Separates the named tools of the new environment $1 from their dependencies, and corrects conda-forge's toolchains.
# $2… are pairs of a verb and a value. Each tool gets a directory in .pistage, with its version, its activation scripts
# and its programs. The scripts launch.sh, go.sh and compiler.sh are already there.

env=$1
shift
umask 022
cd "$env"
machine=$(uname -m)

# Makes the program $1 part of the current tool. A script must start at its real path, next to which it may look for files.
expose() {
  [ -f "bin/$1" ] || return 0
  mkdir -p "$tool/bin"
  IFS= read -r line <"bin/$1" || true
  [ "$line" != "#!$env/bin/node" ] || line='#!/usr/bin/env node' # the step's Node.js comes first
  case $line in
    '#!'*"$env/"*) ln -s "$env/bin/$1" "$tool/bin/$1" ;;
    '#!'*)
      case $line in *'/env '*) interpreter=${line##*/env } ;; *) interpreter='' ;; esac
      case $interpreter in *[!a-zA-Z0-9._-]*) interpreter='' ;; esac
      {
        echo '#!/bin/sh'
        echo "set -- '$env' \"\${0##*/}\" '$interpreter' ${language:-none 0 0} \"\$@\""
        echo ". '$env/.pistage/.scripts/launch.sh'"
      } >"$tool/bin/$1"
      chmod 755 "$tool/bin/$1"
      ;;
    *) ln -s "$env/bin/$1" "$tool/bin/$1" ;;
  esac
}

while [ $# -gt 0 ]; do
  case $1 in
    package) tool=.pistage/$2 && mkdir -p "$tool" ;;
    version) echo "$2" >"$tool/version" ;;
    language) language=$2 ;;
    activation) ln -sf "$env/etc/conda/activate.d/$2" "$tool/$2" ;;
    program) expose "$2" ;;
    installers) mkdir .dependencies ;; # beside bin, because programs look for ../lib
    dependency) if [ -e "bin/$2" ] || [ -L "bin/$2" ]; then mv "bin/$2" .dependencies; fi ;;
  esac
  shift 2
done

# Go, Ruby and Perl remember conda-forge's names for the C toolchain.
mkdir .pistage/.compilers
for name in cc gcc c++ g++ cpp ar as ld nm objcopy objdump ranlib strip pkg-config; do
  ln -s ../.scripts/compiler.sh ".pistage/.compilers/$machine-conda-linux-gnu-$name"
done
# Python would link extensions with this linker, which does not find the libraries of the image.
rm -f compiler_compat/ld
# Programs that Go starts find GOROOT/bin first on their PATH, so the correction must be there.
if [ -f go/bin/go ]; then
  mv go/bin/go go/bin/.go
  case $machine in x86_64) machine=amd64 ;; aarch64) machine=arm64 ;; esac
  printf '#!/bin/sh\nset -- %s %s "$@"\n. %s\n' "$env" "$machine" "$env/.pistage/.scripts/go.sh" >go/bin/go
  chmod 755 go/bin/go
fi
# node-gyp would download the headers that are already here. A newer npm warns about the older variable.
gyp=lib/node_modules/npm/node_modules/node-gyp/lib/node-gyp.js
if [ -d .pistage/nodejs ] && [ -f "$gyp" ]; then
  variable=npm_config_nodedir
  ! grep -q npm_package_config_node_gyp "$gyp" || variable=npm_package_config_node_gyp_nodedir
  echo "[ -n \"\${npm_config_nodedir+set}\" ] || export $variable='$env'" >.pistage/nodejs/headers.sh
fi

cd conda-meta
for record in *.json; do printf ' %s' "${record%.json}"; done >../.versions
# The records have the channels' URLs, and untrusted runs can read the cache.
rm -f ./*.json history
