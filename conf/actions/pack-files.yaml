# Packs files into a compressed archive.
#
#   name: Pack
#   image: alpine
#   workspace: shared
#   tasks:
#     main:
#       - run: mkdir site && echo hello >site/index.html
#       - dep: Pack Files
#         with: {files: site, archive: site.tar.gz}
#
#   files     what to pack, as shell words: names or patterns
#   archive   the file to write
name: Pack Files
effects: false
image: alpine
run: |
  archive=$PISTAGE_PARAM_ARCHIVE own=$(mktemp -d)
  trap 'rm -rf "$own"' EXIT
  trap 'exit 143' TERM
  case $archive in /*) ;; *) archive=./$archive ;; esac
  # It may lie among the files: neither an earlier one nor the one that grows is to be packed.
  [ ! -f "$archive" ] || rm "$archive"
  set -- {{ .files | raw }}
  for word do
    shift
    case $word in -*) [ ! -e "./$word" ] || word=./$word ;; esac # a file that a pattern found is no option
    set -- "$@" "$word"
  done
  tar -czf "$own/archive" "$@"
  if ! tar -tzf "$own/archive" | grep -v '/$' >/dev/null; then
    printf 'there is no file to pack in %s\n' "$*" >&2
    exit 1
  fi
  mkdir -p "${archive%/*}/"
  if [ -e "$archive" ]; then cat "$own/archive" >"$archive"; else mv "$own/archive" "$archive"; fi
  ls -l "$archive"
with:
  files: .
  archive: /tmp/archive.tar.gz
