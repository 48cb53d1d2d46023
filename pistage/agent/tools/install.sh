#!/bin/sh -e
# Installs the packages $3… into the environment $2, with the files in $1. Exits with 3 if a package's script fails.

export HOME="$1" XDG_CACHE_HOME="$1" TMPDIR="$1" PREFIX="$2"
shift 2
rm -rf "$PREFIX" # a failed restore leaves files
umask 022
[ -e "$HOME/began" ] || : >"$HOME/began"
trap 'rm -f "$HOME/condarc"' EXIT
# The channels may contain passwords, so they are no arguments.
printf '%s\n' "$PISTAGE_CONDARC" >"$HOME/condarc"
"$HOME/micromamba" create --yes --no-env --rc-file "$HOME/condarc" --root-prefix "$HOME/root" \
  --prefix "$PREFIX" --ssl-verify "$HOME/ca.pem" --no-pyc --skip-run-link-scripts "$@" >/dev/null
# micromamba would silently skip these scripts in an image without bash.
export CONDA_PREFIX="$PREFIX"
for script in "$PREFIX"/bin/.*-post-link.sh; do
  [ -f "$script" ] || continue
  name=${script##*/.}
  PKG_NAME=${name%-post-link.sh} PATH=$PREFIX/bin:$PATH "$(command -v bash || echo sh)" "$script" ||
    { echo "$name failed" >&2; exit 3; }
done
