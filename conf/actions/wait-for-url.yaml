# Waits until a URL responds without an error, and fails if it never does. Redirects are followed.
#
#   name: Wait Until It Answers
#   tasks:
#     main:
#       - dep: Wait for URL
#         with: {url: 'https://shop.example.org/health', attempts: 60}
#
#   url        the URL to check; required
#   attempts   the maximum number of requests
#   interval   seconds between two attempts
name: Wait for URL
effects: false
image: curlimages/curl
env: {GIVEN_URL: '{{ .url }}'} # by a template, so that no run starts without it
run: |
  fail() { printf '%s\n' "$1" >&2; exit 1; }
  url=$GIVEN_URL attempt=1
  case $url in @*) fail "'url' begins with @, not with https://" ;; esac # curl would read that file
  until curl --globoff --fail --silent --show-error --location --max-time 10 --output /dev/null --url "$url"; do
    [ "$attempt" -lt {{ .attempts | int }} ] || fail "no answer after $attempt attempts"
    attempt=$((attempt + 1))
    sleep {{ .interval | int }}
  done
  echo "answered at attempt $attempt"
workdir: /tmp
with:
  url:
  attempts: 30
  interval: 2
