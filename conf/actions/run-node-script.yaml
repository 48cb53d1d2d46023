# Runs a Node.js script that is given as text, or a file that an earlier step left in the container.
#
#   name: Node
#   tasks:
#     main:
#       - dep: Run Node Script
#         with: {script: 'console.log(process.version)'}
#
#   script      the text of the script, an ECMAScript module; this or `file` must be given
#   file        a file to run instead
#   packages    packages to install for this step only, as npm takes them: 'zod@3 chalk'
#   arguments   for the script, as shell words
name: Run Node Script
effects: false
image: node:22-alpine
run: |
  file=$PISTAGE_PARAM_FILE script={{ .script | q }}
  [ "$script" != 'console.log("no script was given")' ] || script=
  if [ -z "$file$(printf %s "$script" | tr -d ' \t\r\n')" ] || { [ -f "$file" ] && [ ! -s "$file" ]; }; then
    echo "there is nothing to run: give 'script', or a 'file' with one" >&2
    exit 1
  fi
  case $file in -*) file=./$file ;; esac
  own=$(mktemp -d) written=
  trap 'rm -rf "$own" ${written:+"$written"}' EXIT
  trap 'exit 143' TERM
  case $PISTAGE_PARAM_PACKAGES in false | '[]') wanted= ;; *) wanted=$PISTAGE_PARAM_PACKAGES ;; esac
  if [ -n "$wanted" ]; then
    cache=${npm_config_cache:-$own/cache}
    # With --prefix npm would miss the project's registries, and ask the public one for a private package.
    project=$(npm_config_cache=$cache npm prefix --no-update-notifier)
    [ ! -f "$project/.npmrc" ] || cp "$project/.npmrc" "$own"
    # xargs splits words and heeds quotes; a shell would take the > of `zod@>=3` for itself.
    printf '%s\n' "$wanted" | npm_config_cache=$cache xargs \
      npm install --loglevel=error --no-save --no-fund --no-audit --no-update-notifier --prefix "$own" >/dev/null
    # `import` ignores NODE_PATH, so a hook looks among these packages first.
    cat >"$own/hook.mjs" <<'HOOK'
  export const resolve = (name, { parentURL, ...context }, next) =>
    /^[./#]/.test(name) || parentURL?.includes("/node_modules/")
      ? next(name, { ...context, parentURL })
      : next(name, { ...context, parentURL: import.meta.url }).catch(() => next(name, { ...context, parentURL }));
  HOOK
    echo 'import { register } from "node:module"; register("./hook.mjs", import.meta.url);' >"$own/first.mjs"
    export NODE_PATH="$own/node_modules${NODE_PATH:+:$NODE_PATH}" PATH="$own/node_modules/.bin:$PATH"
    set -- --import "$own/first.mjs"
  fi
  if [ -z "$file" ]; then
    # It stands in the working directory, since it imports from where it stands.
    written=./.script-${own##*/}.mjs file=$written
    printf '%s\n' "$script" >"$file"
  fi
  node "$@" "$file" {{ .arguments | raw }}
with:
  script: console.log("no script was given")
  file: ''
  packages: ''
  arguments: ''
