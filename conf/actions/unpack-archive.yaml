# Unpacks an archive (.tar, .tar.gz, .tar.bz2, .tar.xz or .zip), chosen by its extension.
#
#   name: Unpack
#   workspace: shared
#   tasks:
#     main:
#       - dep: Fetch File
#         with: {url: 'https://example.org/birds.tar.gz', path: birds.tar.gz}
#       - dep: Unpack Archive
#         with: {archive: birds.tar.gz, path: birds}
#
#   archive   the file to unpack; required
#   path      the directory to unpack into, created if missing
name: Unpack Archive
effects: false
image: alpine
env: {GIVEN_ARCHIVE: '{{ .archive }}'} # by a template, so that no run starts without it
run: |
  archive=$GIVEN_ARCHIVE path=$PISTAGE_PARAM_PATH
  case $archive in /*) ;; *) archive=$PWD/$archive ;; esac
  case $path in /*) ;; *) path=./$path ;; esac
  mkdir -p "$path"
  cd "$path"
  # An entry for `.` would give the directory the mode and owner that it had where it was packed.
  mode=$(stat -c %a .) owner=$(stat -c %u:%g .) names=$(mktemp)
  trap 'rm -f "$names"; [ "$(stat -c %a/%u:%g .)" = "$mode/$owner" ] || { chown "$owner" . && chmod "$mode" .; }' EXIT
  case $archive in
    *.zip) unzip -o /dev/stdin <"$archive" ;; # unzip takes a name for a pattern
    *.tar.gz | *.tgz) tar -xvzf "$archive" ;;
    *.tar.bz2) tar -xvjf "$archive" ;;
    *.tar.xz) tar -xvJf "$archive" ;;
    *) tar -xvf "$archive" ;;
  esac >"$names"
  if ! grep -qv -e '/ *$' -e '^Archive: ' "$names"; then
    printf 'there is no file in %s\n' "$GIVEN_ARCHIVE" >&2
    exit 1
  fi
  ls
with:
  archive:
  path: .
