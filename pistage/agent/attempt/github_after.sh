#!/bin/sh -e
# Passes what a step with `compat: github` has exported on to later steps. $GITHUB_ENV and $GITHUB_OUTPUT contain
# NAME=VALUE lines, or NAME<<END followed by lines up to END. Whichever of `=` and `<<` comes first on the line decides.
# shellcheck disable=SC2018,SC2019 # names of variables are ASCII

pistage_hand_on() (
  refuse() { echo "\$$1 $2" >&2; exit 1; }
  while IFS= read -r line || [ -n "$line" ]; do
    name=${line%%=*} value=${line#*=} block=${line%%<<*}
    if [ ${#block} -lt ${#name} ]; then
      name=$block end=${line#*<<} value='' between=''
      while IFS= read -r line || [ -n "$line" ] || refuse "$1" "has no line '$end' after $name"; do
        [ "$line" != "$end" ] || break
        value=$value$between$line between='
'
      done
    elif [ "$name" = "$line" ]; then
      [ -z "$line" ] && continue
      refuse "$1" "has a line that is neither NAME=VALUE nor NAME<<END"
    fi
    [ -z "$2" ] || name=$(printf %s "$2$name" | tr a-z A-Z | tr -c A-Z0-9 _)
    case $name in '' | *[!A-Za-z0-9_]*) refuse "$1" "has '$name', which cannot be the name of a variable" ;; esac
    printf '%s\n' "$value" >"$PISTAGE_ENV/$name"
  done
)
pistage_hand_on GITHUB_ENV '' <"$GITHUB_ENV"
[ -z "$GITHUB_ACTION" ] || pistage_hand_on GITHUB_OUTPUT "STEPS_${GITHUB_ACTION}_" <"$GITHUB_OUTPUT"
if [ -s "$GITHUB_PATH" ]; then
  [ ! -e "$PISTAGE_ENV/PATH" ] || pistage_path=$(cat "$PISTAGE_ENV/PATH")
  while IFS= read -r pistage_line || [ -n "$pistage_line" ]; do
    pistage_path=${pistage_line:+$pistage_line:}$pistage_path
  done <"$GITHUB_PATH"
  printf '%s\n' "$pistage_path" >"$PISTAGE_ENV/PATH"
fi
