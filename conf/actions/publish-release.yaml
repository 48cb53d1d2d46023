# Creates or updates the release of a tag at GitHub, Gitea or GitLab, and attaches files to it. Use it at the end of a
# run for a tag.
#
#   name: Release
#   image: alpine
#   workspace: shared
#   tasks:
#     main:
#       - run: mkdir dist && date >dist/shop.txt
#       - dep: Publish Release
#         with: {tag: v1.0, notes: The first release, files: ['dist/*']}
name: Publish Release
effects: true
description: >-
  Creates or updates the release of a tag at GitHub, Gitea or GitLab, and attaches files. It requests a provider token that
  may write `contents`; a secret in PROVIDER_TOKEN replaces that token. An earlier step can supply `tag`, `name`, `notes` or
  `files` in a variable such as PUBLISH_RELEASE_TAG, with one pattern per line for `files`.
image: python:3.12-alpine
workspace: shared
provider_token: {permissions: {contents: write}}
inputs:
  tag: {default: '', description: "the tag, which is created at the run's commit if it is missing; defaults to the run's tag"}
  name: {default: '', description: 'the title; a new release defaults to the tag'}
  notes: {default: '', description: 'the release notes; without any, an existing release keeps its own'}
  notes_file: {default: '', description: a file whose text follows `notes`}
  generate_notes: {type: boolean, default: false, description: whether GitHub adds notes to a new release}
  files: {type: list, default: [], description: 'patterns of the files to attach, which replace files of the same name'}
  draft: {type: boolean, default: false, description: 'whether an unpublished release stays a draft; not on GitLab'}
  prerelease: {type: boolean, default: false, description: 'whether to mark it as a prerelease; GitLab has no such mark'}
  latest: {type: enum, options: [auto, 'true', 'false', legacy], default: auto, description: 'whether GitHub marks it as the latest release; `auto` marks a newly published one, and with `legacy` GitHub decides by date and version'}
  repository: {default: '', pattern: '^(https?://[^/@]+/.+/.+)?$', description: "the URL of the repository's web page; defaults to the run's"}
  wait: {type: integer, min: 0, max: 86400, default: 1800, description: 'seconds to keep trying while the provider has a temporary error; 0 does not wait'}
language: python
script: |
  import glob, http.client, itertools, json, os, re, socket, ssl, sys, time, urllib.error, urllib.request, uuid
  from pathlib import Path
  from urllib.parse import quote, urlsplit

  def given(name):
      of_step = os.environ.get(f"PUBLISH_RELEASE_{name.upper()}", "") if name in ("tag", "name", "notes") else ""
      return os.environ[f"PISTAGE_PARAM_{name.upper()}"] or of_step

  token = os.environ.get("PROVIDER_TOKEN", "").strip() or sys.exit("PROVIDER_TOKEN is not set")
  tag = given("tag") or os.environ.get("PISTAGE_GIT_TAG") or sys.exit("this run is not for a tag: give 'tag'")
  own_page = os.environ.get("PISTAGE_GIT_URL", "")
  page = given("repository").rstrip("/") or own_page or sys.exit("this run has no Git provider: give 'repository'")
  commit = os.environ.get("PISTAGE_GIT_COMMIT", "") if page == own_page else ""
  is_draft, is_prerelease = given("draft") == "true", given("prerelease") == "true"
  try:
      from_file = given("notes_file") and Path(given("notes_file")).read_text(encoding="utf-8")
  except (OSError, ValueError) as error:
      sys.exit(f"notes_file cannot be read: {error}")
  notes = "\n\n".join(filter(None, (given("notes"), from_file)))

  files = {}
  more = re.findall(r"[^,\s][^,\n]*", os.environ.get("PUBLISH_RELEASE_FILES", ""))
  for pattern in map(str, json.loads(given("files")) or more):
      found = [Path(one) for one in sorted(glob.glob(pattern, recursive=True)) if os.path.isfile(one)]
      for file in found or sys.exit(f"no file matches {pattern}"):
          if not files.setdefault(file.name, file).samefile(file):
              sys.exit(f"{files[file.name]} and {file} have the same name: rename one")

  class Outage(Exception):
      """A temporary error of the provider, which asks for a pause of `pause_s`."""

      def __init__(self, reason, pause_s=0):
          super().__init__(reason)
          self.pause_s = pause_s

  def raise_if_temporary(request, error):
      after = error.headers.get("Retry-After", "")
      is_limited = error.code == 403 and (after or error.headers.get("X-RateLimit-Remaining") == "0")
      if is_limited or error.code in (408, 429) or (error.code >= 500 and error.code != 501):
          raise Outage(f"{request} was answered with {error.code}", int(after) if after.isdecimal() else 0)

  class SameServer(urllib.request.HTTPRedirectHandler):
      def redirect_request(self, *_):  # the token is for this server alone
          return None

  def call(method, url, body=None, *, headers=None, is_optional=False):
      """Send a request, and return its JSON answer. With `is_optional`, return None if there is nothing at the URL."""
      if isinstance(body, dict):
          body, headers = json.dumps(body).encode(), {"Content-Type": "application/json"}
      headers = {"Authorization": f"Bearer {token}", "Accept": "application/json", "User-Agent": "pistage", **(headers or {})}
      try:
          request = urllib.request.Request(url, body, headers, method=method)
          with urllib.request.build_opener(SameServer).open(request, timeout=300) as answer:
              said = answer.read()
      except urllib.error.HTTPError as error:
          raise_if_temporary(f"{method} {url}", error)
          if is_optional and (error.code in (404, 406, 410) or error.code < 400):
              return None
          sys.exit(f"{method} {url} was refused with {error.code}: {error.read(1000).decode(errors='replace')}")
      except OSError as error:
          cause = error.reason if isinstance(error, urllib.error.URLError) else error
          # An unknown host may be a mistake in `repository`.
          if isinstance(cause, ssl.SSLCertVerificationError) or (isinstance(cause, socket.gaierror) and page != own_page):
              sys.exit(f"{url} cannot be reached: {cause}")
          raise Outage(f"{url} cannot be reached: {cause}") from None
      except http.client.IncompleteRead:
          raise Outage(f"the answer to {method} {url} broke off") from None
      except (ValueError, http.client.HTTPException):  # their texts may have the token
          sys.exit("PROVIDER_TOKEN or the URL of the repository is malformed")
      try:
          return json.loads(said or "{}")
      except ValueError:
          return None if is_optional else sys.exit(f"{method} {url} was answered with a web page")

  def upload(method, url, file, *, as_form=False):
      boundary = uuid.uuid4().hex
      head = f'--{boundary}\r\nContent-Disposition: form-data; name="attachment"; filename="file"\r\n\r\n'.encode() * as_form
      tail = f"\r\n--{boundary}--\r\n".encode() * as_form
      kind = f"multipart/form-data; boundary={boundary}" if as_form else "application/octet-stream"
      headers = {"Content-Type": kind, "Content-Length": str(len(head) + file.stat().st_size + len(tail))}
      with file.open("rb") as source:
          call(method, url, itertools.chain([head], iter(lambda: source.read(1 << 20), b""), [tail]), headers=headers)
      print(f"attached {file}")

  def candidates():
      """Yield each provider that the page may belong to, with the repository's URL in its API."""
      place = urlsplit(page)
      origin, parts = f"{place.scheme}://{place.netloc}", place.path.strip("/").split("/")
      if place.hostname == "github.com" or place.hostname.endswith(".ghe.com"):
          yield "github", f"https://api.{place.hostname}/repos{place.path}"
          return
      root, path = "/".join([origin, *parts[:-2]]), "/".join(parts[-2:])
      yield "gitea", f"{root}/api/v1/repos/{path}"
      yield "github", f"{root}/api/v3/repos/{path}"
      for depth in reversed(range(len(parts) - 1)):  # groups nest, and the server itself may be below a path
          yield "gitlab", "/".join([origin, *parts[:depth], "api/v4/projects", quote("/".join(parts[depth:]), safe="")])

  def present(**values):
      return {key: value for key, value in values.items() if value}

  def publish_at_gitlab(api, about):
      if is_draft:
          sys.exit("GitLab has no draft releases: remove 'draft'")
      url, links = f"{api}/releases/{quote(tag, safe='')}", {}
      for name, file in files.items():
          path = "/".join(re.sub(r"[^A-Za-z0-9_.+-]", lambda one: f"_{ord(one[0]):x}_", part) for part in (tag, name))
          links[name] = f"{api}/packages/generic/release/{path}"
          upload("PUT", links[name], file)
      texts = present(name=given("name"), description=notes)
      if (release := call("GET", url, is_optional=True)) is None:
          release = call("POST", f"{api}/releases", {"tag_name": tag, "ref": commit or about["default_branch"], **texts})
      elif texts:
          call("PUT", url, texts)
      known = {link["name"]: link["id"] for link in release["assets"]["links"]}
      for name, link in links.items():
          method, below = ("PUT", f"/{known[name]}") if name in known else ("POST", "")
          call(method, f"{url}/assets/links{below}", {"name": name, "url": link})

  uploaded = set()  # release IDs with file names; a later try must not delete these from a published release

  def publish(api, is_github):
      """Create the release as a draft, so that nobody sees it without its files."""
      release = call("GET", f"{api}/releases/tags/{quote(tag, safe='')}", is_optional=True)
      size = "per_page=100" if is_github else "limit=50"
      release = release or next((one for one in call("GET", f"{api}/releases?{size}") if one["tag_name"] == tag), None)
      texts = present(name=given("name"), body=notes)
      # GitHub refuses a target whose workflow files differ from the default branch's, even if the tag exists.
      has_tag = is_github and call("GET", f"{api}/git/ref/tags/{quote(tag)}", is_optional=True)
      if not has_tag and (release is None or release["draft"]):  # an existing draft may name an earlier commit
          texts |= present(target_commitish=commit)
      if release is None:
          more = present(generate_release_notes=is_github and given("generate_notes") == "true")
          release, texts = call("POST", f"{api}/releases", {"tag_name": tag, "name": tag, "draft": True, **texts, **more}), {}
      url = f"{api}/releases/{release['id']}"
      for name, file in files.items():
          if (release["id"], name) in uploaded:
              continue
          names = {name, re.sub(r"[^\w.+@-]+", ".", name) if is_github else name}  # GitHub renames such files
          for old in (one for one in release["assets"] or () if one["name"] in names):
              call("DELETE", f"{api}/releases/assets/{old['id']}" if is_github else f"{url}/assets/{old['id']}")
          target = release["upload_url"].partition("{")[0] if is_github else f"{url}/assets"
          upload("POST", f"{target}?name={quote(name, safe='')}", file, as_form=not is_github)
          uploaded.add((release["id"], name))
      stays_draft = is_draft and release["draft"]
      if is_github and not (stays_draft or is_prerelease or release.get("prerelease")):  # these are never the latest
          texts |= present(make_latest=given("latest") != "auto" and given("latest"))
      call("PATCH", url, {"tag_name": tag, "draft": stays_draft, **texts, **present(prerelease=is_prerelease)})

  def find_and_publish():
      for provider, api in candidates():
          if "id" in (about := call("GET", api, is_optional=True) or {}):
              return publish_at_gitlab(api, about) if provider == "gitlab" else publish(api, provider == "github")
      sys.exit(f"{page} is not a repository at GitHub, Gitea or GitLab that PROVIDER_TOKEN may read")

  # A request that failed may have taken effect, so each try starts by reading what the provider has.
  deadline = None
  for tries in itertools.count():
      try:
          find_and_publish()
          break
      except Outage as outage:
          deadline = deadline or time.monotonic() + int(given("wait"))
          if (left_s := deadline - time.monotonic()) <= 0:
              sys.exit(f"the Git provider was unavailable for longer than the wait of {given('wait')} s: {outage}")
          pause_s = min(max(outage.pause_s, min(2**tries, 60)), left_s)
          print(f"waits for the Git provider, and tries again in {pause_s:.0f} s: {outage}", flush=True)
          time.sleep(pause_s)
  print(f"the release {tag} is at {page}")
