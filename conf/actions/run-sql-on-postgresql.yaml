# Runs SQL on a PostgreSQL server, and prints the result. Use it for nightly jobs, migrations and checks of data. All of it
# is one transaction, so that a failure changes nothing.
#
#   name: Clean Up
#   secrets: {PGPASSWORD: shop-password}
#   tasks:
#     main:
#       - dep: Run SQL on PostgreSQL
#         with:
#           host: db.example.org
#           user: shop
#           database: shop
#           sql: delete from basket where changed_at < now() - interval '30 days'
name: Run SQL on PostgreSQL
effects: true
description: Runs SQL on a PostgreSQL server. PGPASSWORD must hold the password, if the server requires one.
image: postgres:17-alpine
inputs:
  host: {required: true, min_length: 1, description: the server}
  port: {type: integer, min: 1, max: 65535, default: 5432, description: the server port}
  user: {required: true, min_length: 1, description: the login user}
  database: {required: true, min_length: 1, description: the name of the database}
  sql: {default: '', description: 'the statements, and commands of psql such as `\copy`'}
  file: {default: '', description: 'an SQL file to run instead; needs `workspace: shared` if another container wrote it'}
  transaction: {type: boolean, default: true, description: 'whether to use one transaction; turn it off for statements such as `vacuum`'}
  format: {type: enum, options: [table, csv], default: table, description: the output format}
run: |
  own=$(mktemp)
  trap 'rm -f "$own"' EXIT
  file=${PISTAGE_PARAM_FILE:-$own}
  printf '%s\n' "$PISTAGE_PARAM_SQL" >"$own"
  exec <"$file"
  if ! LC_ALL=C grep -qvE '^[[:space:];]*(--.*)?$' <"$file"; then
    echo "there is nothing to run: give statements as 'sql', or in 'file'" >&2
    exit 1
  fi
  # Unless told, psql takes what it reads to be in the encoding of the database.
  [ -n "$PISTAGE_PARAM_FILE" ] || export PGCLIENTENCODING=UTF8
  [ "$PISTAGE_PARAM_FORMAT" = table ] || set -- --csv
  [ "$PISTAGE_PARAM_TRANSACTION" = false ] || set -- "$@" --single-transaction
  export PGHOST="$PISTAGE_PARAM_HOST" PGPORT="$PISTAGE_PARAM_PORT" PGUSER="$PISTAGE_PARAM_USER"
  export PGDATABASE="$PISTAGE_PARAM_DATABASE" PGCONNECT_TIMEOUT="${PGCONNECT_TIMEOUT:-30}"
  status=0
  psql --no-psqlrc --no-password --set=ON_ERROR_STOP=1 --file=- "$@" || status=$?
  if [ "$status" = 2 ] && [ -z "${PGPASSWORD:-}" ]; then
    echo "PGPASSWORD is not set: if the server requires a password, pass it with 'secrets' in this step" >&2
  fi
  exit "$status"
