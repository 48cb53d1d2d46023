# Clones a Git repository. Later steps run in the same container, with the clone. The login applies to
# this step only.
#
#   name: Test
#   secrets: {GITHUB_TOKEN: github-token}
#   tasks:
#     main:
#       - dep: Clone Repository
#         with: {repo: 'https://github.com/shop/web', path: web, login: github}
#       - run: ls web
#
#   repo    what to clone, in any form Git takes; required
#   ref     branch, tag or commit; the repository's default branch if omitted
#   depth   the number of commits to fetch from one branch; 0 fetches all commits and branches
#   path    the destination, relative to the working directory; the repository's own name if omitted
#   login   for a private repository: `github`, `gitlab` or `gitea` for the token in GITHUB_TOKEN, GITLAB_TOKEN or
#           GITEA_TOKEN, or `key` for the private key in SSH_PRIVATE_KEY, with the output of `ssh-keyscan HOST` in
#           SSH_KNOWN_HOSTS
name: Clone Repository
effects: false
image: alpine/git
env: {GIVEN_REPO: '{{ .repo }}'} # by a template, so that no run starts without it
run: |
  fail() { echo "$1" >&2; exit 1; }
  repo=$GIVEN_REPO path=$PISTAGE_PARAM_PATH keys= unfinished=
  trap 'rm -rf ${keys:+"$keys"} ${unfinished:+"$unfinished"}' EXIT
  trap 'exit 143' TERM
  case $PISTAGE_PARAM_LOGIN in
    '' | false) variable= ;;
    github) variable=GITHUB_TOKEN user=x-access-token ;;
    gitlab) variable=GITLAB_TOKEN user=oauth2 ;;
    gitea) variable=GITEA_TOKEN user=oauth2 ;;
    key)
      missing() { fail "$1 is not set: pass $2 with 'secrets' in this step"; }
      [ -n "${SSH_PRIVATE_KEY:-}" ] || missing SSH_PRIVATE_KEY 'a private key, or the path of one,'
      [ -n "${SSH_KNOWN_HOSTS:-}" ] || missing SSH_KNOWN_HOSTS "what 'ssh-keyscan HOST' prints"
      variable= keys=$(mktemp -d)
      case $SSH_PRIVATE_KEY in
        *'PRIVATE KEY'*) printf '%s\n' "$SSH_PRIVATE_KEY" ;;
        *) cat -- "$SSH_PRIVATE_KEY" ;;
      esac | tr -d '\r' >"$keys/key"
      chmod 600 "$keys/key"
      printf '%s\n' "$SSH_KNOWN_HOSTS" >"$keys/known_hosts"
      export keys GIT_SSH_COMMAND='ssh -i "$keys/key" -o IdentitiesOnly=yes -o BatchMode=yes -o StrictHostKeyChecking=yes \
        -o UserKnownHostsFile="\"$keys/known_hosts\""' ;;
    *) fail "'login' must be github, gitlab, gitea or key" ;;
  esac
  if [ -n "$variable" ]; then
    if eval "[ -z \"\${$variable:-}\" ]"; then
      fail "$variable is not set: pass a token that can read the repository with 'secrets' in this step"
    fi
    server=$(printf '%s\n' "$repo" | sed -n 's|^\(https\{0,1\}://\)\([^/@]*@\)\{0,1\}\([^/]*\).*|\1\3|p')
    [ -n "$server" ] || fail "a token requires an https:// URL; for other URLs, set 'login' to key"
    # Git asks the variable itself, so that no file or command line has the token, and only this server gets it. The empty
    # helper turns off those of the user, which would store it.
    helper="!f() { test \"\$1\" = get && printf 'username=$user\\npassword=%s\\n' \"\$$variable\"; }; f"
    git() { command git -c "credential.$server.helper=" -c "credential.$server.helper=$helper" "$@"; }
  fi
  depth={{ .depth | int if .depth else 0 }}
  [ "$depth" = 0 ] || set -- --depth "$depth"
  [ -n "$path" ] || path=$(basename "/${repo%/.git}" .git)
  case $path in /*) ;; *) path=./$path ;; esac
  if [ -n "$PISTAGE_PARAM_REF" ]; then
    # A commit cannot be named when cloning, so the clone is made empty and filled by a fetch.
    mkdir -p "$path"
    cd "$path"
    [ -e .git ] || unfinished=$PWD/.git
    git init -q
    git remote add -- origin "$repo"
    [ "$depth" != 0 ] || git fetch -q origin
    git fetch -q "$@" -- origin "+$PISTAGE_PARAM_REF" # Git takes one + off a name
    git checkout -q --detach FETCH_HEAD
    unfinished=
    git submodule update -q --init --recursive
  else
    git clone --recurse-submodules "$@" ${1:+--shallow-submodules} -- "$repo" "$path"
    cd "$path"
  fi
  git log -1 --format='cloned %h %s'
with:
  repo:
  ref: ''
  depth: 1
  path: ''
  login: ''
