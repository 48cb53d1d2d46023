#!/bin/sh -e
# Prepares a step with `compat: github`. GitHub's runners have sudo and a non-interactive apt. Official images run as
# root and have neither.
# shellcheck disable=SC2154,SC2034 # shares the `pistage_` variables with compat.py and github_after.sh

export GITHUB_WORKSPACE="$pistage_workspace" RUNNER_TEMP="${TMPDIR:-/tmp}" GITHUB_STEP_SUMMARY="$PISTAGE_SUMMARY"
export GITHUB_ENV="$pistage_files/env" GITHUB_OUTPUT="$pistage_files/output" GITHUB_PATH="$pistage_files/path"
case $(uname -m) in aarch64) export RUNNER_ARCH=ARM64 ;; *) export RUNNER_ARCH=X64 ;; esac
touch "$GITHUB_ENV" "$GITHUB_OUTPUT" "$GITHUB_PATH" "$GITHUB_STEP_SUMMARY"
echo 'APT::Get::Assume-Yes "true";' >"$pistage_files/apt.conf"
export APT_CONFIG="${APT_CONFIG:-$pistage_files/apt.conf}" DEBIAN_FRONTEND="${DEBIAN_FRONTEND:-noninteractive}"
pistage_path=$PATH
if [ "$(id -u)" = 0 ] && ! command -v sudo >/dev/null; then
  mkdir "$pistage_files/bin"
  cat >"$pistage_files/bin/sudo" <<'END'
#!/bin/sh
while :; do case $1 in
  -E | -H | -n | --preserve-env*) shift ;;
  -*) echo "sudo $1: this step is root already, and its image has no sudo: install it" >&2; exit 1 ;;
  *) exec env "$@" ;;
esac; done
END
  chmod +x "$pistage_files/bin/sudo"
  PATH=$PATH:$pistage_files/bin
fi
