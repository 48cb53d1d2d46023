# Posts a message to a Slack channel. Use it to tell a team what a step has found or done; `notify` tells of the end of
# runs without a step.
#
#   name: Announce
#   tasks:
#     main:
#       - dep: Post to Slack
#         with: {text: Version 7 is out}
#         secrets: {SLACK_WEBHOOK_URL: slack-webhook}
name: Post to Slack
effects: true
description: Posts a message to a Slack channel. SLACK_WEBHOOK_URL must hold the address of an incoming webhook.
image: python:3.12-alpine
inputs:
  text: {required: true, min_length: 1, description: the message}
  markup: {type: boolean, default: false, description: 'whether `*bold*`, `<https://…|links>` and `<!here>` are interpreted'}
language: python
script: |
  import http.client, json, os, re, sys, urllib.error, urllib.request

  address = os.environ.get("SLACK_WEBHOOK_URL", "").strip()
  if not address:
      sys.exit("SLACK_WEBHOOK_URL is not set: pass the address of an incoming webhook with 'secrets' in this step")
  text, markup = os.environ["PISTAGE_PARAM_TEXT"], os.environ["PISTAGE_PARAM_MARKUP"] == "true"
  if not markup:
      text = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
  body = json.dumps({"text": text, "mrkdwn": markup}).encode()

  class NoRedirect(urllib.request.HTTPRedirectHandler):
      def redirect_request(self, *_):  # it would be followed without the message
          return None

  try:
      request = urllib.request.Request(address, body, {"Content-Type": "application/json"})
      with urllib.request.build_opener(NoRedirect).open(request, timeout=30) as answer:
          said = answer.read(1000).decode(errors="replace")
  except urllib.error.HTTPError as error:
      sys.exit(f"Slack refused the message with {error.code}: {error.read(1000).decode(errors='replace')}")
  except OSError as error:
      sys.exit(f"Slack cannot be reached: {getattr(error, 'reason', error)}")
  except (ValueError, http.client.HTTPException):  # their texts have the address
      sys.exit("SLACK_WEBHOOK_URL is not the address of a webhook")
  if re.match(r'\s*(<|\{\s*"ok":\s*false)', said):  # a web page, or a refusal with the status 200
      sys.exit(f"Slack did not take the message, and answered: {said}")
  print("posted")
