# Sends an HTTP request, for example to a chat or incident service, and fails unless it succeeds. A redirect is not
# followed, and is a failure.
#
#   url            the URL; required
#   body           what to send
#   method         the HTTP method
#   content_type   the content type of the body
name: Send Webhook
effects: true
image: curlimages/curl
env: {GIVEN_URL: '{{ .url }}'} # by a template, so that no run starts without it
run: |
  fail() { printf '%s\n' "$1" >&2; exit 1; }
  url=$GIVEN_URL
  case $url in @*) fail "'url' begins with @, not with https://" ;; esac # curl would read that file
  line=$PISTAGE_PARAM_METHOD$PISTAGE_PARAM_CONTENT_TYPE
  [ "$(printf %s "$line" | tr -d '\r\n')" = "$line" ] || fail "'method' and 'content_type' must not contain line breaks"
  answer=$(mktemp)
  trap 'cat "$answer"; rm -f "$answer"' EXIT
  status=$(curl --globoff --fail-with-body --silent --show-error --retry 3 --max-time 30 --write-out '%{http_code}' \
    --request "$PISTAGE_PARAM_METHOD" --header "Content-Type: $PISTAGE_PARAM_CONTENT_TYPE" \
    --data-raw "$PISTAGE_PARAM_BODY" --output "$answer" --url "$url")
  case $status in
    2??) ;;
    *) fail "the server answered with $status and did not accept it: if it has moved, give its new address as 'url'" ;;
  esac
workdir: /tmp
with:
  url:
  body: '{}'
  method: POST
  content_type: application/json
