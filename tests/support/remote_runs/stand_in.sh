#!/bin/sh
# Stands in for every program that a compared pipeline calls. It describes its arguments and the workspace in its log,
# its artifacts and its outputs, and fails if a directory among its arguments has a file with the line "bad".
set -eu

find_files() {
  find . \( -name .git -o -name cache \) -prune -o "$@"
}

describe() {
  echo "${0##*/} $*"
  echo "${FLAG-} ${STAMP-} ${PISTAGE_MATRIX_N-} ${PISTAGE_PARAM_MODE-} ${PISTAGE_GIT_EVENT-} ${PISTAGE_GIT_BRANCH-}"
  find_files ! -name . -exec stat -c '%N %a' {} + | LC_ALL=C sort
  find_files -type f -exec md5sum {} + | LC_ALL=C sort
}

report() {
  echo '<testsuite><testcase name="always"/>'
  if [ -n "${PISTAGE_SPLIT-}" ]; then
    sed 's|.*|<testcase classname="&" file="&" name="&" time="1"/>|' "$PISTAGE_SPLIT"
  fi
  echo '</testsuite>'
}

if [ "${0##*/}" = go-junit-report ]; then  # the end of a pipe
  exec cat
fi
seen=$(describe "$@")
echo "$seen"
for directory in out dist node_modules cache; do
  mkdir -p $directory
  echo "$seen" >>$directory/seen
done
mkdir -p target/unit-reports
report | tee junit.xml >target/unit-reports/TEST-all.xml
printf 'mode: set\napi/a.go:1.1,2.2 1 1\n' >coverage.out
if [ -n "${HAS_OUTPUTS-}" ]; then
  echo "$seen" | md5sum | cut -c1-12 >"$PISTAGE_OUTPUTS/stamp"
  echo yes >"$PISTAGE_OUTPUTS/found"
  seq 2 >"$PISTAGE_OUTPUTS/shards"
fi
for word in "$@"; do
  if [ -d "./$word" ] && grep -rqs '^bad' "./$word"; then
    exit 3
  fi
done
