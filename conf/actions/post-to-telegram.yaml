# Posts a message to a Telegram chat, group or channel, as a bot. Use it to tell somebody what a step has found or done.
#
#   name: Announce
#   tasks:
#     main:
#       - dep: Post to Telegram
#         with: {chat: '@releases', text: Version 7 is out}
#         secrets: {TELEGRAM_BOT_TOKEN: telegram-bot}
name: Post to Telegram
effects: true
description: Posts a message to a Telegram chat, group or channel. TELEGRAM_BOT_TOKEN must hold the token of a bot in it.
image: python:3.12-alpine
inputs:
  chat: {required: true, pattern: '^(@\w+|-?[0-9]+)$', description: 'the chat ID, or `@name` of a channel'}
  text: {required: true, min_length: 1, description: 'the message, of up to 4,096 characters'}
  silent: {type: boolean, default: false, description: whether to send the message silently}
  server: {default: 'https://api.telegram.org', pattern: '^https?://', description: the address of a Bot API server}
language: python
script: |
  import http.client, json, os, re, sys, urllib.error, urllib.request

  token = os.environ.get("TELEGRAM_BOT_TOKEN", "").strip()
  if not token:
      sys.exit("TELEGRAM_BOT_TOKEN is not set: pass the token of the bot with 'secrets' in this step")
  given = {name: os.environ[f"PISTAGE_PARAM_{name.upper()}"] for name in ("chat", "text", "silent", "server")}
  message = {"chat_id": given["chat"], "text": given["text"], "disable_notification": given["silent"] == "true"}
  address = f"{given['server'].rstrip('/')}/bot{token}/sendMessage"

  class NoRedirect(urllib.request.HTTPRedirectHandler):
      def redirect_request(self, *_):  # it would be followed without the message
          return None

  try:
      request = urllib.request.Request(address, json.dumps(message).encode(), {"Content-Type": "application/json"})
      with urllib.request.build_opener(NoRedirect).open(request, timeout=30) as answer:
          said = answer.read(1000).decode(errors="replace")
  except urllib.error.HTTPError as error:
      sys.exit(f"Telegram refused the message with {error.code}: {error.read(1000).decode(errors='replace')}")
  except OSError as error:
      sys.exit(f"Telegram cannot be reached: {getattr(error, 'reason', error)}")
  except (ValueError, http.client.HTTPException):  # their texts have the address, and with it the token
      sys.exit("TELEGRAM_BOT_TOKEN or the address of the server is malformed")
  if re.match(r'\s*(<|\{\s*"ok":\s*false)', said):  # a web page, or a refusal with the status 200
      sys.exit(f"Telegram did not take the message, and answered: {said}")
  print("posted")
