#!/bin/sh -e
# Lets a Python load the shared libraries of other environments. The arguments are triples: the prefix of Python, that of
# a tool, and the names of the tool's own libraries. Python keeps the files that it has.

while [ $# -gt 0 ]; do
  (
    python=$1 tool=$2 own=$3
    cd "$tool/lib"
    set --
    # A library looks for its dependencies next to the link by which it was loaded.
    for name in $own lib*.so.*; do
      if [ ! -e "$name" ] || [ -e "$python/lib/$name" ]; then continue; fi
      case " $* " in *" $tool/lib/$name "*) ;; *) set -- "$@" "$tool/lib/$name" ;; esac
    done
    [ $# -eq 0 ] || ln -sf "$@" "$python/lib"
  )
  shift 3
done
