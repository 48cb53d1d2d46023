# Sets the status of a commit at GitHub, GitLab or Gitea. Use it where a run checks a commit, so that its result stands
# beside the commit and its pull request.
#
#   name: Check
#   image: alpine
#   with: {commit: 4b825dc642cb6eb9a060e54bf8d69288fbee4904}
#   secrets: {GITHUB_TOKEN: github-token}
#   tasks:
#     main:
#       - run: echo "the checks"
#       - dep: Set Commit Status
#         with: {service: github, repo: shop/web, commit: '{{ .commit }}', state: success}
#       - dep: Set Commit Status
#         when: failure
#         with: {service: github, repo: shop/web, commit: '{{ .commit }}', state: failure}
name: Set Commit Status
effects: true
description: >-
  Sets the status of a commit at GitHub, GitLab or Gitea. GITHUB_TOKEN, GITLAB_TOKEN or GITEA_TOKEN must hold a token that
  may do so.
image: python:3.12-alpine
inputs:
  service: {type: enum, options: [github, gitlab, gitea], required: true, description: the Git provider}
  repo: {required: true, pattern: '^[^/].*/.*[^/]$', description: 'the repository, as `owner/name`'}
  commit: {required: true, pattern: '^[0-9a-fA-F]{40,64}$', description: the full commit hash}
  state: {type: enum, options: [pending, success, failure, error], required: true, description: the result of the check}
  context: {default: pistage, min_length: 1, description: the name of the check; a later status of that name replaces it}
  text: {default: '', max_length: 140, description: the description shown with the status}
  link: {default: '', description: 'a link to details, such as the run in the console'}
  api: {default: '', pattern: '^(https?://.+)?$', description: 'the API URL of a self-hosted server, such as `https://git.example.org/api/v1`'}
language: python
script: |
  import http.client, json, os, sys, urllib.error, urllib.request
  from urllib.parse import quote

  names = ("service", "repo", "commit", "state", "context", "text", "link", "api")
  service, repo, commit, state, context, text, link, api = (os.environ[f"PISTAGE_PARAM_{name.upper()}"] for name in names)
  variable, public, scheme = {
      "github": ("GITHUB_TOKEN", "https://api.github.com", "Bearer "),
      "gitlab": ("GITLAB_TOKEN", "https://gitlab.com/api/v4", "Bearer "),
      "gitea": ("GITEA_TOKEN", "https://gitea.com/api/v1", "token "),
  }[service]
  token = os.environ.get(variable, "").strip()
  if not token:
      sys.exit(f"{variable} is not set: pass a token that may set the status with 'secrets' in this step")

  if service == "gitlab":
      path = f"projects/{quote(repo, safe='')}/statuses/{commit}"
      body = {"state": {"failure": "failed", "error": "failed"}.get(state, state), "name": context}
  else:
      path = f"repos/{quote(repo)}/statuses/{commit}"
      body = {"state": state, "context": context}
  body |= {key: value for key, value in (("description", text), ("target_url", link)) if value}

  class SameServer(urllib.request.HTTPRedirectHandler):
      def redirect_request(self, *_):  # the token is for this server alone
          return None

  headers = {"Authorization": scheme + token, "Content-Type": "application/json", "Accept": "application/json",
             "User-Agent": "pistage"}
  if service == "github":
      headers["X-GitHub-Api-Version"] = "2022-11-28"
  try:
      request = urllib.request.Request(f"{(api or public).rstrip('/')}/{path}", json.dumps(body).encode(), headers)
      with urllib.request.build_opener(SameServer).open(request, timeout=30) as answer:
          if answer.read(1000).lstrip().startswith(b"<"):
              sys.exit(f"{service} answered with a web page: give the address of its API as 'api'")
  except urllib.error.HTTPError as error:
      said = error.read(1000).decode(errors="replace")
      # GitLab refuses `pending` for a check that is pending already.
      if not (error.code == 400 and state == "pending" and "via :enqueue from :pending" in said):
          sys.exit(f"{service} refused the status with {error.code}: {said}")
  except OSError as error:
      sys.exit(f"{service} cannot be reached: {getattr(error, 'reason', error)}")
  except (ValueError, http.client.HTTPException):  # their texts may have the token
      sys.exit(f"{variable} or the address of the API is malformed")
  print(f"{context}: {state}")
