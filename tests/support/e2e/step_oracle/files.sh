#!/bin/sh
# Prints what a script learns about the checkout, the artifact `dist` and the cache `cached`, like process.sh.

say() { echo "probe $1: $2"; }
# Prints how the time of one file compares with that of another, to the nanosecond like make and BuildKit.
age() {
  python3 -IS -c 'import os, sys
first, second = (os.stat(path).st_mtime_ns for path in sys.argv[1:])
print("older" if first < second else "newer" if first > second else "same time")' "$1" "$2"
}
# The first file was written before the second.
order() { age "$1" "$2" | sed 's/older/as written/'; }
# BuildKit takes two files with the same name, size and time for one file.
distinct() { if [ "$(age "$1" "$2")" = "same time" ]; then echo no; else echo yes; fi; }

touch written
say "Cache against checkout" "$(age cached/program configure) $(age cached/program us/nginx/app.conf)"
say "Cache against artifact" "$(age cached/program dist/program)"
say "Artifact against checkout" "$(age dist/program configure) $(age dist/program us/nginx/app.conf)"
say "New file against checkout" "$(age written configure) $(age written us/nginx/app.conf)"
say "New file against artifact" "$(age written dist/program) $(age written dist/us/nginx/app.conf)"
say "Order of file times in the checkout" "$(order configure configure.ac)"
say "Order of file times in an artifact" "$(order dist/program dist/private)"
say "Order of file times in a cache" "$(order cached/program cached/private)"
say "Namesakes in the checkout differ in time" "$(distinct eu/nginx/app.conf us/nginx/app.conf)"
say "Namesakes in an artifact differ in time" "$(distinct dist/eu/nginx/app.conf dist/us/nginx/app.conf)"
say "Namesakes in both differ in time" "$(distinct eu/nginx/app.conf dist/eu/nginx/app.conf)"

say "Modes in the checkout" "$(stat -c %a configure configure.ac eu | xargs)"
say "Links in the checkout" "$(readlink current) $(readlink dangling) $(cat current/nginx/app.conf)"
say "New files" "$(mkdir made && stat -c '%a %u:%g' written made | xargs)"
say "Git settings in variables" "$(if [ "${GIT_CONFIG_COUNT:-}" ]; then echo yes; else echo no; fi)"
say "Git directory" "$(cat .git/HEAD >/dev/null && echo present)"
for tree in dist cached; do
  say "Modes in $tree" "$(cd $tree && stat -c %a . program private empty | xargs)"
  say "Links in $tree" "$(for link in relative absolute winding; do readlink "$tree/$link" || echo missing; done | xargs)"
  say "Programs in $tree" "$($tree/program)"
done
say "Hard links in artifacts and caches" "$(stat -c %h dist/program cached/program | sed 's/^1$/copied/; s/^2$/kept/' | uniq | xargs)"
