# Posts a message to a channel or chat of Microsoft Teams. Use it to tell a team what a step has found or done; `notify`
# tells of the end of runs without a step.
#
#   name: Announce
#   tasks:
#     main:
#       - dep: Post to Teams
#         with: {title: Release, text: Version 7 is out}
#         secrets: {TEAMS_WEBHOOK_URL: teams-webhook}
name: Post to Teams
effects: true
description: >-
  Posts a message to a channel or chat of Microsoft Teams. TEAMS_WEBHOOK_URL must hold the address that Teams gives the
  workflow "Post to a channel when a webhook request is received".
image: python:3.12-alpine
inputs:
  text: {required: true, min_length: 1, description: the message}
  title: {default: '', description: a heading}
language: python
script: |
  import http.client, json, os, re, sys, urllib.error, urllib.request

  address = os.environ.get("TEAMS_WEBHOOK_URL", "").strip()
  if not address:
      sys.exit("TEAMS_WEBHOOK_URL is not set: pass the address of the workflow's webhook with 'secrets' in this step")

  def line(text, **looks):
      # Unlike a TextBlock, a TextRun shows its text as it is, without Markdown.
      return {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text or " ", **looks}]}

  title = os.environ["PISTAGE_PARAM_TITLE"]
  lines = [line(title, weight="Bolder", size="Large")] if title else []
  lines += [line(text) for text in os.environ["PISTAGE_PARAM_TEXT"].splitlines()]
  card = {"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.4"}
  attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card | {"body": lines}}
  body = json.dumps({"type": "message", "attachments": [attachment]}).encode()

  class NoRedirect(urllib.request.HTTPRedirectHandler):
      def redirect_request(self, *_):  # it would be followed without the message
          return None

  try:
      request = urllib.request.Request(address, body, {"Content-Type": "application/json"})
      with urllib.request.build_opener(NoRedirect).open(request, timeout=30) as answer:
          said = answer.read(1000).decode(errors="replace")
  except urllib.error.HTTPError as error:
      sys.exit(f"Teams refused the message with {error.code}: {error.read(1000).decode(errors='replace')}")
  except OSError as error:
      sys.exit(f"Teams cannot be reached: {getattr(error, 'reason', error)}")
  except (ValueError, http.client.HTTPException):  # their texts have the address
      sys.exit("TEAMS_WEBHOOK_URL is not the address of a webhook")
  if re.match(r'\s*(<|\{\s*"ok":\s*false)', said):  # a web page, or a refusal with the status 200
      sys.exit(f"Teams did not take the message, and answered: {said}")
  print("posted")
