# Runs SQL on a MySQL or MariaDB server, and prints the result. Use it for nightly jobs, migrations and checks of data. It
# ends at the first statement that fails; what came before is done, unless it stands between `start transaction` and
# `commit`.
#
#   name: Clean Up
#   secrets: {MYSQL_PWD: shop-password}
#   tasks:
#     main:
#       - dep: Run SQL on MySQL
#         with:
#           host: db.example.org
#           user: shop
#           database: shop
#           sql: delete from basket where changed_at < now() - interval 30 day
name: Run SQL on MySQL
effects: true
description: Runs SQL on a MySQL or MariaDB server. MYSQL_PWD must hold the password, if the server requires one.
image: mariadb:10.11
inputs:
  host: {required: true, min_length: 1, description: the server}
  port: {type: integer, min: 1, max: 65535, default: 3306, description: the server port}
  user: {required: true, min_length: 1, description: the login user}
  database: {default: '', description: the name of the database}
  sql: {default: '', description: the statements}
  file: {default: '', description: 'an SQL file to run instead, which can use client commands such as `source`; needs `workspace: shared` if another container wrote it'}
  format: {type: enum, options: [table, tabs], default: table, description: 'the output format; `tabs` separates fields with tabs'}
  tls: {type: boolean, default: false, description: whether to verify the TLS certificate of the server}
run: |
  own=$(mktemp)
  trap 'rm -f "$own"' EXIT
  file=${PISTAGE_PARAM_FILE:-$own}
  printf '%s\n' "$PISTAGE_PARAM_SQL" >"$own"
  exec <"$file"
  if ! LC_ALL=C grep -qvE '^[[:space:];]*((--|#).*)?$' <"$file"; then
    echo "there is nothing to run: give statements as 'sql', or in 'file'" >&2
    exit 1
  fi
  set -- --no-defaults --protocol=tcp --connect-timeout=30 --default-character-set=utf8mb4 --abort-source-on-error
  [ -n "$PISTAGE_PARAM_FILE" ] || set -- "$@" --binary-mode # or the client drops a \r, and takes commands of its own
  [ "$PISTAGE_PARAM_FORMAT" = tabs ] || set -- "$@" --table
  [ "$PISTAGE_PARAM_TLS" = false ] || set -- "$@" --ssl --ssl-verify-server-cert
  status=0
  mariadb "$@" --batch --host="$PISTAGE_PARAM_HOST" --port="$PISTAGE_PARAM_PORT" --user="$PISTAGE_PARAM_USER" \
    --database="$PISTAGE_PARAM_DATABASE" || status=$?
  if [ "$status" != 0 ] && [ -z "${MYSQL_PWD:-}" ]; then
    echo "MYSQL_PWD is not set: if the server requires a password, pass it with 'secrets' in this step" >&2
  fi
  exit "$status"
