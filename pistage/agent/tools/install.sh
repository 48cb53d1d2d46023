#!/bin/sh -e
# Installs the packages $2… into $1/env with $1/installer/micromamba, and lists their versions in .versions there.
# Exits with 3 if a package's script fails.

root=$1
shift
trap 'rm -rf "$root/installer"' EXIT
rm -rf "$root/env" # a failed restore leaves files
umask 022
export HOME="$root/installer" XDG_CACHE_HOME="$root/installer" TMPDIR="$root/installer"
: >"$root/began"
# The channels may contain passwords, so they are no arguments.
printf '%s\n' "$PISTAGE_CONDARC" >"$HOME/condarc"
"$HOME/micromamba" create --yes --no-env --rc-file "$HOME/condarc" --root-prefix "$HOME/root" \
  --prefix "$root/env" --ssl-verify "$root/ca.pem" --no-pyc --skip-run-link-scripts "$@" >/dev/null
# micromamba would silently skip these scripts in an image without bash.
export PREFIX="$root/env" CONDA_PREFIX="$root/env"
for script in "$PREFIX"/bin/.*-post-link.sh; do
  [ -f "$script" ] || continue
  name=${script##*/.}
  PKG_NAME=${name%-post-link.sh} PATH=$PREFIX/bin:$PATH "$(command -v bash || echo sh)" "$script" ||
    { echo "$name failed" >&2; exit 3; }
done
# Python would link extensions with this linker, which does not find the libraries of the image.
rm -f "$PREFIX/compiler_compat/ld"
cd "$root/env/conda-meta"
for record in *.json; do printf ' %s' "${record%.json}"; done >../.versions
# The records have the channels' URLs, and untrusted runs can read the cache.
rm -f ./*.json history
