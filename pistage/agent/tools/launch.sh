#!/bin/sh
# Starts the script $2 of the environment $1 with the arguments $7…. $3 is the interpreter that the script looks up on the
# PATH, if any. A tool for Node.js or Java ($4) runs on the step's, unless that is older than the version $5.$6.

pistage_env=$1 pistage_name=$2 pistage_interpreter=$3 pistage_language=$4 pistage_major=$5 pistage_minor=$6
shift 6

# Succeeds if the version $1, such as 18.19.0, is too old for the tool. It then says so.
pistage_is_too_old() {
  set -- "$1" "${1%%[!0-9]*}" "${1#*.}"
  set -- "$1" "${2:-0}" "${3%%[!0-9]*}"
  [ "$(($2 * 1000 + ${3:-0}))" -lt "$((pistage_major * 1000 + pistage_minor))" ] || return 1
  echo "tools: $pistage_name needs $pistage_language $pistage_major.$pistage_minor, so it runs on its own instead of ${1:-none}" >&2
}

case $pistage_language in
  node)
    pistage_found=$(node -v 2>/dev/null)
    if ! pistage_is_too_old "${pistage_found#v}"; then
      [ "$pistage_interpreter" != node ] || exec node "$pistage_env/bin/$pistage_name" "$@"
      exec "$pistage_env/bin/$pistage_name" "$@"
    fi
    [ "$pistage_interpreter" = node ] || export PATH="$pistage_env/bin:$PATH"
    ;;
  java)
    pistage_found=${JAVA_HOME:+$JAVA_HOME/bin/java}
    pistage_found=${pistage_found:-$(command -v java)}
    case ${JAVA_HOME:+chosen}$pistage_found in
      /pistage/tools-*/env/bin/java) ;; # the step has only the Java of some tool, because a named one sets JAVA_HOME
      *)
        pistage_found=$("$pistage_found" -version 2>&1)
        pistage_found=${pistage_found#*version \"}
        pistage_found=${pistage_found%%\"*}
        pistage_is_too_old "${pistage_found#1.}" || exec "$pistage_env/bin/$pistage_name" "$@"
        ;;
    esac
    export JAVA_HOME="$pistage_env" PATH="$pistage_env/bin:$PATH"
    [ ! -x "$pistage_env/lib/jvm/bin/java" ] || JAVA_HOME=$pistage_env/lib/jvm
    ;;
esac
# Only the environment's own interpreter finds the script's libraries.
if [ -n "$pistage_interpreter" ] && [ -x "$pistage_env/bin/$pistage_interpreter" ]; then
  exec "$pistage_env/bin/$pistage_interpreter" "$pistage_env/bin/$pistage_name" "$@"
fi
exec "$pistage_env/bin/$pistage_name" "$@"
