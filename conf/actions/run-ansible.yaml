# Runs an Ansible playbook. Use it to set up machines, or to deploy to them.
#
#   name: Set Up
#   workspace: shared
#   env: {SSH_KNOWN_HOSTS: www.example.org ssh-ed25519 AAAAC3…}
#   secrets: {SSH_PRIVATE_KEY: deploy-key}
#   tasks:
#     main:
#       - dep: Clone Repository
#         with: {repo: 'https://example.org/machines.git', path: machines}
#       - dep: Run Ansible
#         with: {path: machines, playbook: site.yml, inventory: production.ini}
name: Run Ansible
effects: not .check
description: >-
  Runs an Ansible playbook. SSH_PRIVATE_KEY must hold a private key or the path of one, and SSH_KNOWN_HOSTS what
  `ssh-keyscan HOST` prints for each machine. ANSIBLE_VAULT_PASSWORD_FILE may hold the path of a vault's password.
image: alpine/ansible:2.18.6
workspace: shared
inputs:
  path: {default: '.', min_length: 1, description: the directory with the playbook}
  playbook: {default: site.yml, min_length: 1, description: 'the playbook, relative to that directory'}
  inventory: {required: true, min_length: 1, description: 'an inventory file or directory relative to that directory, or a host list with a trailing comma: `www.example.org,`'}
  user: {default: '', description: 'the login user, unless the inventory sets it'}
  limit: {default: '', description: 'the hosts or groups to limit the run to'}
  tags: {type: list, default: [], description: 'run only tasks with one of these tags'}
  variables: {default: '', description: 'extra variables as YAML or JSON; Ansible renders their templates'}
  check: {type: boolean, default: false, description: 'whether to only report changes (check mode)'}
env: {LC_ALL: C.UTF-8}
run: |
  missing() { echo "$1 is not set: pass $2 with 'secrets' in this step" >&2; exit 1; }
  [ -n "${SSH_PRIVATE_KEY:-}" ] || missing SSH_PRIVATE_KEY 'a private key, or the path of one,'
  [ -n "${SSH_KNOWN_HOSTS:-}" ] || missing SSH_KNOWN_HOSTS "what 'ssh-keyscan HOST' prints"
  keys=$(mktemp -d) sockets=$(mktemp -d /tmp/ssh-XXXXXX) # the path of a socket must be short
  leave() {
    for socket in "$sockets"/*; do [ ! -S "$socket" ] || ssh -q -O exit -S "$socket" any || true; done
    rm -rf "$keys" "$sockets"
  }
  trap leave EXIT
  trap 'exit 143' TERM
  case $SSH_PRIVATE_KEY in
    *'PRIVATE KEY'*) printf '%s\n' "$SSH_PRIVATE_KEY" ;;
    *) cat -- "$SSH_PRIVATE_KEY" ;;
  esac | tr -d '\r' >"$keys/key"
  chmod 600 "$keys/key"
  printf '%s\n' "$SSH_KNOWN_HOSTS" >"$keys/known_hosts"
  # An inventory can replace every variable with options for ssh, so they are put before all others by programs of our own.
  # Only the file is handed on to the ssh for a ProxyJump.
  printf 'IdentityFile "%s/key"\nUserKnownHostsFile "%s/known_hosts"\n' "$keys" "$keys" >"$keys/config"
  printf 'Include "%s"\n' ~/.ssh/config /etc/ssh/ssh_config >>"$keys/config"
  for program in ssh scp sftp; do
    cat >"$keys/$program" <<'PROGRAM'
  #!/bin/sh
  exec "${0##*/}" -F "${0%/*}/config" -o IdentitiesOnly=yes -o StrictHostKeyChecking=yes \
    -o UserKnownHostsFile="\"${0%/*}/known_hosts\"" "$@"
  PROGRAM
    chmod +x "$keys/$program"
  done
  export ANSIBLE_SSH_EXECUTABLE="$keys/ssh" ANSIBLE_SCP_EXECUTABLE="$keys/scp" ANSIBLE_SFTP_EXECUTABLE="$keys/sftp"
  export ANSIBLE_PRIVATE_KEY_FILE="$keys/key" ANSIBLE_HOST_KEY_CHECKING=true ANSIBLE_SSH_CONTROL_PATH_DIR="$sockets"
  export ANSIBLE_NOCOLOR=true ANSIBLE_INVENTORY_UNPARSED_FAILED=true
  export ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED="${ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED:-true}"
  case $PISTAGE_PARAM_PATH in /*) cd "$PISTAGE_PARAM_PATH" ;; *) cd "./$PISTAGE_PARAM_PATH" ;; esac
  # Ansible ignores a configuration that anybody may write, as in a shared workspace, unless it is named.
  [ ! -e ansible.cfg ] || export ANSIBLE_CONFIG="${ANSIBLE_CONFIG:-$PWD/ansible.cfg}"
  # What the user has installed is there, and what is installed here goes with the step.
  mkdir "$keys/home"
  for installed in collections plugins roles; do
    installed=${ANSIBLE_HOME:-$HOME/.ansible}/$installed
    [ -d "$installed" ] || continue
    if [ -e requirements.yml ]; then cp -R "$installed/." "$keys/home/${installed##*/}"; else ln -s "$installed" "$keys/home"; fi
  done
  export ANSIBLE_HOME="$keys/home"
  [ ! -e requirements.yml ] || ansible-galaxy install -r requirements.yml
  set -- "--inventory=$PISTAGE_PARAM_INVENTORY"
  [ -z "$PISTAGE_PARAM_USER" ] || set -- "$@" "--user=$PISTAGE_PARAM_USER"
  [ -z "$PISTAGE_PARAM_LIMIT" ] || set -- "$@" "--limit=$PISTAGE_PARAM_LIMIT"
  tags={{ .tags | join(',') | q }}
  [ -z "$tags" ] || set -- "$@" "--tags=$tags"
  if [ -n "$PISTAGE_PARAM_VARIABLES" ]; then
    printf '%s\n' "$PISTAGE_PARAM_VARIABLES" >"$keys/variables"
    set -- "$@" "--extra-vars=@$keys/variables"
  fi
  [ "$PISTAGE_PARAM_CHECK" = false ] || set -- "$@" --check --diff
  # Ansible succeeds where no play has both a host and a task. If it cannot list them, the run says why.
  if ansible-playbook "$@" --list-hosts --list-tasks -- "$PISTAGE_PARAM_PLAYBOOK" >"$keys/plays" 2>&1 &&
    ! awk '/^    hosts \(/ { any = $2 != "(0):" } any && last == "    tasks:" && /^      / { found = 1 } { last = $0 }
      END { exit !found }' "$keys/plays"
  then
    cat "$keys/plays" >&2
    echo "no play has both a host and a task: check 'inventory', 'limit' and 'tags', and the 'hosts' of each play" >&2
    exit 1
  fi
  ansible-playbook "$@" -- "$PISTAGE_PARAM_PLAYBOOK"
