# Waits until something listens on a port, and fails after a timeout. Use it before steps that need a server
# which is just starting; for one that answers HTTP, `Wait for URL` also waits for the right answer.
#
#   name: Wait
#   tasks:
#     main:
#       - dep: Wait for Port
#         with: {host: db.example.org, port: 5432, seconds: 60}
name: Wait for Port
effects: false
description: Waits until something listens on a port, and fails after a timeout.
image: python:3.12-alpine
inputs:
  host: {required: true, min_length: 1, description: the host name or address}
  port: {type: integer, min: 1, max: 65535, required: true, description: the TCP port}
  seconds: {type: integer, min: 1, max: 86400, default: 60, description: how long to wait}
language: python
script: |
  import os, socket, sys, time

  host, port = os.environ["PISTAGE_PARAM_HOST"], int(os.environ["PISTAGE_PARAM_PORT"])
  seconds = int(os.environ["PISTAGE_PARAM_SECONDS"])
  started = time.monotonic()
  while True:
      left = started + seconds - time.monotonic()
      try:
          socket.create_connection((host, port), timeout=max(0.1, min(5, left))).close()
          break
      except (OSError, UnicodeError) as error:
          if left <= 0:
              sys.exit(f"nothing listens on port {port} of {host} after {seconds} s: {error}")
          time.sleep(min(0.5, left))
  print(f"port {port} of {host} is open after {time.monotonic() - started:.0f} s")
