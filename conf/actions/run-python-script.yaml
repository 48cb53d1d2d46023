# Runs a Python script that is given as text, or a file that an earlier step left in the container.
#
#   name: Python
#   tasks:
#     main:
#       - dep: Run Python Script
#         with: {script: 'import rich; rich.print({"answer": 42})', requirements: rich}
#
#   script         the text of the script; this or `file` must be given
#   file           a file to run instead
#   requirements   packages to install for this step only, as pip takes them: 'requests==2.32.3 rich>=13'
#   arguments      for the script, as shell words
name: Run Python Script
effects: false
image: python:3.12-alpine
run: |
  file=$PISTAGE_PARAM_FILE script={{ .script | q }}
  [ "$script" != 'print("no script was given")' ] || script=
  if [ -z "$file$(printf %s "$script" | tr -d ' \t\r\n')" ] || { [ -f "$file" ] && [ ! -s "$file" ]; }; then
    echo "there is nothing to run: give 'script', or a 'file' with one" >&2
    exit 1
  fi
  case $file in -*) file=./$file ;; esac
  own=$(mktemp -d)
  trap 'rm -rf "$own"' EXIT
  trap 'exit 143' TERM
  case $PISTAGE_PARAM_REQUIREMENTS in false | '[]') wanted= ;; *) wanted=$PISTAGE_PARAM_REQUIREMENTS ;; esac
  if [ -n "$wanted" ]; then
    # xargs splits words and heeds quotes; a shell would take the > of `rich>=13` for itself.
    printf '%s\n' "$wanted" | PIP_CACHE_DIR=${PIP_CACHE_DIR:-$own/cache} xargs \
      python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --target "$own/packages"
    # Python reads no .pth files in PYTHONPATH, and `-e .` or the distutils of setuptools work by them.
    for paths in "$own"/packages/*.pth; do
      [ ! -e "$paths" ] || echo 'import os, site; site.addsitedir(os.path.dirname(__file__))' >"$own/packages/sitecustomize.py"
    done
    export PYTHONPATH="$own/packages${PYTHONPATH:+:$PYTHONPATH}" PATH="$own/packages/bin:$PATH"
  fi
  if [ -z "$file" ]; then
    file=$own/script.py
    printf '%s\n' "$script" >"$file"
  fi
  python3 -u "$file" {{ .arguments | raw }}
with:
  script: print("no script was given")
  file: ''
  requirements: ''
  arguments: ''
