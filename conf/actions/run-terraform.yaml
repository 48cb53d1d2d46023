# Runs Terraform on a directory of configuration. Use it to check changes with `plan`, and to make them with `apply`, which
# asks no questions here.
#
#   name: Infrastructure
#   workspace: shared
#   env: {TF_VAR_size: small}
#   secrets: {AWS_ACCESS_KEY_ID: cloud-key-id, AWS_SECRET_ACCESS_KEY: cloud-key}
#   tasks:
#     main:
#       - dep: Clone Repository
#         with: {repo: 'https://example.org/infrastructure.git', path: infrastructure}
#       - dep: Run Terraform
#         with: {path: infrastructure, command: apply}
name: Run Terraform
effects: ".command == 'apply' or .command == 'destroy'"
description: >-
  Runs Terraform on a directory of configuration. Its providers read their credentials from the variables that they document,
  such as AWS_ACCESS_KEY_ID, and values for `variable` blocks come from TF_VAR_NAME. Each step begins without
  `.terraform` and leaves none, unless TF_DATA_DIR names a directory for it; TF_PLUGIN_CACHE_DIR saves downloads.
image: hashicorp/terraform:1.15.5
workspace: shared
inputs:
  path: {default: '.', min_length: 1, description: the directory}
  command: {type: enum, options: [validate, plan, apply, destroy], default: plan, description: the Terraform command}
  var_file: {default: '', description: 'a variables file, relative to that directory'}
  backend_file: {default: '', description: 'a backend configuration file, relative to that directory'}
  workspace: {default: '', description: 'the Terraform workspace, created if missing except for `destroy`'}
env: {TF_IN_AUTOMATION: '1', TF_INPUT: '0', CHECKPOINT_DISABLE: '1'}
run: |
  fail() { printf '%s\n' "$1" >&2; exit 1; }
  case $PISTAGE_PARAM_PATH in /*) cd "$PISTAGE_PARAM_PATH" ;; *) cd "./$PISTAGE_PARAM_PATH" ;; esac
  command=$PISTAGE_PARAM_COMMAND backend=$PISTAGE_PARAM_BACKEND_FILE
  if [ -z "$(find . -maxdepth 1 ! -name '.*' \( -name '*.tf' -o -name '*.tf.json' \))" ]; then
    fail "there is no .tf file in $PISTAGE_PARAM_PATH: give the directory of the configuration as 'path'"
  fi
  own=$(mktemp -d) aside=
  leave() {
    rm -rf "$own" ${aside:+.terraform}
    [ -z "$aside" ] || { find "$aside" -mindepth 1 -maxdepth 1 -exec mv {} . ';' && rmdir "$aside"; }
  }
  trap leave EXIT
  trap 'exit 143' TERM
  # In .terraform the workspace and the backend would be remembered from step to step. No other directory will do: it is
  # part of `path.module` of a fetched module, and Terraform replaces what depends on that.
  if [ -z "${TF_DATA_DIR:-}" ]; then
    mkdir .terraform-aside ||
      fail "if another step uses this directory, set TF_DATA_DIR; if one was killed, remove .terraform and .terraform-aside"
    find . -maxdepth 1 -name .terraform -exec mv {} .terraform-aside ';'
    [ ! -e .terraform ] || { rmdir .terraform-aside; fail "if .terraform is a volume, name it in TF_DATA_DIR"; }
    export TF_DATA_DIR=.terraform
    aside=.terraform-aside
  fi
  if [ "$command" = validate ]; then
    terraform init -no-color -backend=false
    terraform validate -no-color
    exit
  fi
  case $backend in
    *=*) if [ -f "$backend" ]; then # Terraform would read the name as a setting
           cat <"$backend" >"$own/backend.${backend##*[.=/]}"
           backend=$own/backend.${backend##*[.=/]}
         fi ;;
  esac
  terraform init -no-color ${backend:+"-backend-config=$backend"}
  if [ -n "$backend" ] && [ ! -e "$TF_DATA_DIR/terraform.tfstate" ]; then
    fail "'backend_file' is not used, so the state would not be stored there: add a 'backend' block to the configuration"
  fi
  if [ -n "$PISTAGE_PARAM_WORKSPACE" ]; then
    [ "$command" = destroy ] || set -- -or-create=true
    terraform workspace select -no-color "$@" -- "$PISTAGE_PARAM_WORKSPACE"
  fi
  if [ "$command" = destroy ]; then
    there=$(terraform state list -no-color)
    [ -n "$there" ] || fail "there is nothing to destroy, because the state is empty: check 'workspace' and the backend"
  fi
  set -- -no-color ${PISTAGE_PARAM_VAR_FILE:+"-var-file=$PISTAGE_PARAM_VAR_FILE"}
  [ "$command" = plan ] || set -- "$@" -auto-approve
  terraform "$command" "$@"
