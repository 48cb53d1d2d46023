# Copies a file or directory to a machine by SSH, or from it. Use it to deliver what a run has built to a server.
#
#   name: Deliver
#   image: alpine
#   workspace: shared
#   env: {SSH_KNOWN_HOSTS: www.example.org ssh-ed25519 AAAAC3…}
#   secrets: {SSH_PRIVATE_KEY: deploy-key}
#   tasks:
#     main:
#       - run: mkdir site && echo hello >site/index.html
#       - dep: Copy by SSH
#         with: {host: www.example.org, user: deploy, source: site, target: /srv/www}
name: Copy by SSH
effects: true
description: >-
  Copies a file or directory to a machine by SSH, or from it. SSH_PRIVATE_KEY must hold a private key or the path of one, and
  SSH_KNOWN_HOSTS the output of `ssh-keyscan HOST`.
image: alpine/git:2.47.2
workspace: shared
inputs:
  host: {required: true, pattern: '^[^-\s/@][^\s/@]*$', description: the remote host}
  user: {required: true, pattern: '^[^-\s@:][^\s@:]*$', description: the login user}
  port: {type: integer, min: 1, max: 65535, default: 22, description: the SSH port}
  source: {required: true, min_length: 1, description: 'the file or directory to copy; patterns are not expanded'}
  target: {required: true, min_length: 1, description: 'the destination; an existing directory receives the source inside it'}
  fetch: {type: boolean, default: false, description: 'whether to download instead, from a remote `source` to a local `target`'}
run: |
  missing() { echo "$1 is not set: pass $2 with 'secrets' in this step" >&2; exit 1; }
  [ -n "${SSH_PRIVATE_KEY:-}" ] || missing SSH_PRIVATE_KEY 'a private key, or the path of one,'
  [ -n "${SSH_KNOWN_HOSTS:-}" ] || missing SSH_KNOWN_HOSTS "what 'ssh-keyscan HOST' prints"
  keys=$(mktemp -d)
  trap 'rm -rf "$keys"' EXIT
  trap 'exit 143' TERM
  case $SSH_PRIVATE_KEY in
    *'PRIVATE KEY'*) printf '%s\n' "$SSH_PRIVATE_KEY" ;;
    *) cat -- "$SSH_PRIVATE_KEY" ;;
  esac | tr -d '\r' >"$keys/key"
  chmod 600 "$keys/key"
  printf '%s\n' "$SSH_KNOWN_HOSTS" >"$keys/known_hosts"
  source=$PISTAGE_PARAM_SOURCE target=$PISTAGE_PARAM_TARGET host=$PISTAGE_PARAM_HOST
  case $host in *:*) host="[$host]" ;; esac
  need_file() {
    [ -n "$(find -L "$1" -type f | head -n 1)" ] || { printf 'there is no file to copy in %s\n' "$PISTAGE_PARAM_SOURCE" >&2; exit 1; }
  }
  # Without ./ a colon would make a file a remote one. A remote source is a pattern unless it is escaped.
  if [ "$PISTAGE_PARAM_FETCH" = true ]; then
    case $target in /*) ;; *) target=./$target ;; esac
    set -- "$PISTAGE_PARAM_USER@$host:$(printf '%s\n' "$source" | sed 's/[][*?{}\\]/\\&/g')" "$target"
    [ ! -d "$target" ] || [ "$source" = '~' ] || [ "$source" = '~/' ] || target=$target/$(basename "/$source")
  else
    case $source in /*) ;; *) source=./$source ;; esac
    need_file "$source"
    set -- "$source" "$PISTAGE_PARAM_USER@$host:$target"
  fi
  scp -q -r -p -P "$PISTAGE_PARAM_PORT" -i "$keys/key" -o IdentitiesOnly=yes -o BatchMode=yes -o ConnectTimeout=30 \
    -o StrictHostKeyChecking=yes -o UserKnownHostsFile="\"$keys/known_hosts\"" -- "$@"
  [ "$PISTAGE_PARAM_FETCH" = false ] || need_file "$target"
  printf 'copied %s\n' "$PISTAGE_PARAM_SOURCE"
