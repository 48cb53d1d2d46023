# Runs a dbt project: builds its models and tests them. Use it for the transformations of a warehouse, on a schedule or
# after a load. The image has dbt for PostgreSQL; for another warehouse name its image beside `dep`.
#
#   name: Warehouse
#   workspace: shared
#   secrets: {DBT_ENV_SECRET_PASSWORD: warehouse-password}
#   tasks:
#     main:
#       - dep: Clone Repository
#         with: {repo: 'https://example.org/warehouse.git', path: warehouse}
#       - dep: Run dbt
#         with: {path: warehouse, target: production, select: orders+}
name: Run dbt
effects: ".command != 'compile'"
description: >-
  Runs a dbt project. Its `profiles.yml` reads credentials with `env_var`, from variables that you choose; dbt hides those
  whose names begin with DBT_ENV_SECRET_.
image: ghcr.io/dbt-labs/dbt-postgres:1.9.0
workspace: shared
inputs:
  path: {default: '.', min_length: 1, description: the directory of the project}
  command:
    type: enum
    options: [build, run, test, seed, snapshot, compile]
    default: build
    description: 'the dbt command; `build` includes all others except the last'
  select: {default: '', description: 'the models to run, in `--select` syntax; all by default'}
  exclude: {default: '', description: 'the models to skip, in `--exclude` syntax'}
  target: {default: '', description: 'the target; by default that of the profile'}
  variables: {default: '', description: 'variables of the project, as YAML or JSON'}
  full_refresh: {type: boolean, default: false, description: whether incremental models and seeds are rebuilt}
env: {DBT_SEND_ANONYMOUS_USAGE_STATS: 'false', DBT_USE_COLORS: 'false'}
run: |
  case $PISTAGE_PARAM_PATH in /*) cd "$PISTAGE_PARAM_PATH" ;; *) cd "./$PISTAGE_PARAM_PATH" ;; esac
  set --
  [ -z "$PISTAGE_PARAM_TARGET" ] || set -- "$@" "--target=$PISTAGE_PARAM_TARGET"
  [ -z "$PISTAGE_PARAM_VARIABLES" ] || set -- "$@" "--vars=$PISTAGE_PARAM_VARIABLES"
  if [ -e packages.yml ] || [ -e dependencies.yml ]; then
    dbt deps "$@"
  fi
  [ -z "$PISTAGE_PARAM_SELECT" ] || set -- "$@" "--select=$PISTAGE_PARAM_SELECT"
  [ -z "$PISTAGE_PARAM_EXCLUDE" ] || set -- "$@" "--exclude=$PISTAGE_PARAM_EXCLUDE"
  case $PISTAGE_PARAM_COMMAND-$PISTAGE_PARAM_FULL_REFRESH in
    test-* | snapshot-*) ;;
    *-true) set -- "$@" --full-refresh ;;
  esac
  own=$(mktemp -d)
  trap 'rm -rf "$own"' EXIT
  { dbt "$PISTAGE_PARAM_COMMAND" "$@" || echo $? >"$own/status"; } | tee "$own/output"
  [ ! -e "$own/status" ] || exit "$(cat "$own/status")"
  # To dbt this is a warning. The option that makes an error of it would replace the project's own rules for warnings.
  if grep -q 'Nothing to do\. Try checking' "$own/output"; then
    echo "dbt had nothing to $PISTAGE_PARAM_COMMAND: check 'select' and 'exclude'" >&2
    exit 1
  fi
