# Fetches a file over HTTP or HTTPS, retries on network errors, and checks its SHA-256 if one is given.
#
#   name: Fetch
#   tasks:
#     main:
#       - dep: Fetch File
#         with: {url: 'https://example.org/birds.csv', path: birds.csv}
#       - run: wc -l birds.csv
#
#   url      what to fetch; required
#   path     the file to write; the last part of the URL if omitted
#   sha256   the expected SHA-256 checksum, in hexadecimal
name: Fetch File
effects: false
image: curlimages/curl
user: root
env: {GIVEN_URL: '{{ .url }}'} # by a template, so that no run starts without it
run: |
  fail() { printf '%s\n' "$1" >&2; exit 1; }
  url=$GIVEN_URL path=$PISTAGE_PARAM_PATH
  case $url in @*) fail "'url' begins with @, not with https://" ;; esac # curl would read that file
  [ -n "$path" ] || path=$(basename "/${url%%[?#]*}")
  case $path in /*) ;; *) path=./$path ;; esac
  mkdir -p "${path%/*}/"
  # The file gets its name when it is whole and right.
  part=$(mktemp -d "${path%/*}/.fetch-XXXXXX")
  trap 'rm -rf "$part"' EXIT
  trap 'exit 143' TERM
  for pause in 1 2 4 ''; do
    status=$(curl --globoff --fail --silent --show-error --location --retry 3 --write-out '%{http_code}' \
      --output "$part/file" --url "$url") && break
    code=$?
    # --retry leaves out connections that are refused or break off, and --retry-all-errors would repeat a 404.
    case $code in 7 | 16 | 18 | 35 | 52 | 55 | 56 | 92) [ -n "$pause" ] || exit "$code" ;; *) exit "$code" ;; esac
    sleep "$pause"
  done
  case $status in 202 | 204 | 3??) fail "the server answered with $status instead of a file" ;; esac
  if [ -n "$PISTAGE_PARAM_SHA256" ]; then
    found=$(sha256sum <"$part/file" | cut -d ' ' -f 1)
    wanted=$(printf %s "$PISTAGE_PARAM_SHA256" | tr A-F a-f)
    [ "$found" = "$wanted" ] || fail "the file has the SHA-256 $found, not $wanted"
  fi
  if [ -e "$path" ]; then cat "$part/file" >"$path"; else mv "$part/file" "$path"; fi
  ls -l "$path"
with:
  url:
  path: ''
  sha256: ''
