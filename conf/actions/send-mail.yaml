# Sends a mail, with files if you like. Use it for reports to people; `notify` tells of the end of runs without a step.
#
#   name: Report
#   image: alpine
#   workspace: shared
#   env: {SMTP_USERNAME: reports}
#   secrets: {SMTP_PASSWORD: mail-password}
#   tasks:
#     main:
#       - run: date >report.txt
#       - dep: Send Mail
#         with:
#           server: smtp.example.org
#           from: Reports <reports@example.org>
#           to: [ada@example.org, team@example.org]
#           subject: The report of today
#           text: It is attached.
#           files: [report.txt]
name: Send Mail
effects: true
description: >-
  Sends an email. If the server requires a login, SMTP_USERNAME and SMTP_PASSWORD must hold it. To attach what other containers
  have written, the task needs `workspace: shared`.
image: python:3.12-alpine
inputs:
  server: {required: true, description: the mail server}
  from: {required: true, pattern: '@', description: 'the sender, as `ada@example.org` or `Ada <ada@example.org>`'}
  to: {type: list, required: true, min_items: 1, items: {pattern: '@'}, description: the recipients}
  subject: {required: true, description: the subject}
  text: {default: '', description: the message body}
  files: {type: list, default: [], description: files to attach}
  security:
    type: enum
    options: [starttls, tls, none]
    default: starttls
    description: 'the encryption: STARTTLS, implicit TLS, or none'
  port: {type: integer, min: 0, max: 65535, default: 0, description: 'the port; 0 selects 587, or 465 for `tls` and 25 for `none`'}
language: python
script: |
  import base64, email.policy, json, mimetypes, os, smtplib, ssl, sys
  from email.errors import InvalidHeaderDefect
  from email.header import Header
  from email.message import EmailMessage
  from email.utils import formatdate, make_msgid
  from pathlib import Path

  def given(name):
      return os.environ[f"PISTAGE_PARAM_{name.upper()}"]

  user, password = os.environ.get("SMTP_USERNAME", ""), os.environ.get("SMTP_PASSWORD", "")
  if bool(user) != bool(password):
      missing = "SMTP_PASSWORD" if user else "SMTP_USERNAME"
      sys.exit(f"{missing} is not set: pass it with 'secrets' in this step, or omit both for a server without a login")
  if user and given("security") == "none":
      sys.exit("a login is sent only over an encrypted connection: choose starttls or tls for 'security'")

  def line(text):
      return " ".join(text.splitlines())  # a line break would begin another header

  message = EmailMessage(policy=email.policy.SMTP.clone(cte_type="7bit", refold_source="none"))
  for name, value in (("From", given("from")), ("To", ", ".join(json.loads(given("to"))))):
      message[name] = line(value)
      if any(isinstance(defect, InvalidHeaderDefect) for defect in message[name].defects):
          sys.exit(f"""'{name.lower()}' has no valid address in {value}: write "Name, with commas" <ada@example.org>""")
  subject, text = line(given("subject")), given("text")
  if "=?" in subject:  # it would be read as text that is encoded already
      message.set_raw("Subject", Header(subject, "utf-8", header_name="Subject").encode())
  else:
      message["Subject"] = subject
  message["Date"] = formatdate(usegmt=True)
  domain = message["From"].addresses[0].domain
  message["Message-ID"] = make_msgid(domain=domain if domain.isascii() else "pistage.invalid")
  message.set_content(text, cte="base64" if "From " in text else None)  # smtplib puts > before a line that begins so
  for name in json.loads(given("files")):
      kind, packing = mimetypes.guess_type(name)
      if not kind or packing or kind.startswith("message/"):  # a .csv.gz is no text, and a message/ may not be base64
          kind = "application/gzip" if packing == "gzip" else "application/octet-stream"
      kind = kind.split("/")
      try:
          content = Path(name).read_bytes()
      except OSError as error:
          sys.exit(f"cannot attach {name}: {error.strerror}")
      message.add_attachment(content, maintype=kind[0], subtype=kind[1], filename=Path(name).name)

  security = given("security")
  port = int(given("port")) or {"starttls": 587, "tls": 465, "none": 25}[security]
  secure = ssl.create_default_context()
  try:
      if security == "tls":
          server = smtplib.SMTP_SSL(given("server"), port, timeout=60, context=secure)
      else:
          server = smtplib.SMTP(given("server"), port, timeout=60)
      with server:
          if security == "starttls":
              server.starttls(context=secure)
          if not (user + password).isascii():  # smtplib logs in with ASCII alone
              server.ehlo()
              code, said = server.docmd("AUTH PLAIN", base64.b64encode(f"\0{user}\0{password}".encode()).decode())
              if code != 235:
                  raise smtplib.SMTPAuthenticationError(code, said)
          elif user:
              server.login(user, password)
          refused = server.send_message(message)
  except smtplib.SMTPAuthenticationError as error:
      sys.exit(f"the server refused SMTP_USERNAME and SMTP_PASSWORD: {error.smtp_code}")
  except (OSError, smtplib.SMTPException) as error:
      sys.exit(f"the mail was not sent: {error}")
  if refused:
      sys.exit(f"the server refused these receivers, and sent the mail to the others: {', '.join(refused)}")
  print("sent")
