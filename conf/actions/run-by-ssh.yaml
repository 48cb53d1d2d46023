# Runs commands on a machine by SSH, and shows what they print. Use it to restart a service, or for a machine that cannot
# be an agent.
#
#   name: Restart
#   env: {SSH_KNOWN_HOSTS: www.example.org ssh-ed25519 AAAAC3…}
#   secrets: {SSH_PRIVATE_KEY: deploy-key}
#   tasks:
#     main:
#       - dep: Run by SSH
#         with: {host: www.example.org, user: deploy, run: sudo systemctl restart shop}
name: Run by SSH
effects: true
description: >-
  Runs commands on a machine by SSH. SSH_PRIVATE_KEY must hold a private key or the path of one, and SSH_KNOWN_HOSTS what
  `ssh-keyscan HOST` prints.
image: alpine/git:2.47.2
inputs:
  host: {required: true, pattern: '^[^-\s/@][^\s/@]*$', description: the remote host}
  user: {required: true, pattern: '^[^-\s@:][^\s@:]*$', description: the login user}
  port: {type: integer, min: 1, max: 65535, default: 22, description: the SSH port}
  run: {required: true, pattern: '\S', description: 'a script for `/bin/sh -e` on the remote host'}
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
  # The shell there takes the script as one word, whatever is in it; behind a blank it is no option.
  script=$(printf '%s\n' "$PISTAGE_PARAM_RUN" | sed "s/'/'\\\\''/g")
  ssh -n -p "$PISTAGE_PARAM_PORT" -l "$PISTAGE_PARAM_USER" -i "$keys/key" -o IdentitiesOnly=yes -o BatchMode=yes \
    -o ConnectTimeout=30 -o ServerAliveInterval=30 -o StrictHostKeyChecking=yes \
    -o UserKnownHostsFile="\"$keys/known_hosts\"" -- "$PISTAGE_PARAM_HOST" "/bin/sh -ec ' $script'"
