"""Records the data that a release stores: `python tests/released/record.py PISTAGE NAME`, once for each release.

PISTAGE is the command of that release. A master and an agent run as processes, use every feature, and are killed during
a run. Their directories, a backup, the archive, the Git provider's state and the API responses are saved as
`data-NAME.tar.gz` in this directory. The master's state is set back to its last checkpoint, as after a power loss, so
its Raft log has an unapplied tail.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

if __name__ == "__main__":  # run by its path, from any directory
    sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.released.forge import BILLING, REPOSITORY, WEBSITE, RecordedForge
from tests.support.ports import free_port

TOKEN = "token-of-released-data"
SECRET = "secret-of-released-data"
PASSWORD = "password-of-released-data"
MASTER_FLAGS = ("--lease", "10m", "--disk-free-min", "0", "--notice-allow", "127.0.0.1/32", "--audit-kept", "36500d")
FLAGS = ("--allow-host-runtime", "--ignore-images", "--name", "worker")
#: A log that is only in the archive has its URL. With this one, the record works in any working directory.
ARCHIVE_URL = "file:///proc/self/cwd/archive"
UNARCHIVED = "SELECT id FROM run WHERE output_bytes > 0 AND finished_at AND id NOT IN (SELECT run_id FROM archived)"

#: The recorded responses have the result of each pipeline. `waits` finds no agent; `goes on` is still running at the
#: end.
DOCUMENTS = {
    "succeeds": """
name: succeeds
image: none
with: {who: world, version: "1.20"}
uses:
  build:
    - run: echo "hello $PISTAGE_PARAM_WHO"; echo "a warning" >&2
    - run: seq 1 5000
  test:
    needs: [build]
    steps: [{run: "echo {{ .version }}"}]
""",
    "fails": """
name: fails
image: none
retry: {limit: 1, backoff: {initial: 10ms}}
uses:
  test:
    - run: echo "two tests failed"; exit 3
  clean:
    needs: [test]
    when: always
    steps: [{run: echo cleaned}]
  deploy:
    needs: [test]
    steps: [{run: echo deployed}]
""",
    "cancelled": "name: cancelled\nimage: none\nrun: echo begun; exec sleep 100\n",
    "waits": "name: waits\nimage: none\nagent: gpu=true\npriority: 7\nqueue: nights\nrun: echo never\n",
    "goes on": """
name: goes on
image: none
notify: ops
uses:
  first:
    - run: echo first
  second:
    needs: [first]
    steps:
      - run: echo "attempt $PISTAGE_ATTEMPT"; [ "$PISTAGE_ATTEMPT" -gt 1 ] || exec sleep 100
  third:
    needs: [second]
    steps: [{run: echo third}]
""",
    "with files": """
name: with files
image: none
uses:
  make:
    matrix: {part: [one, two]}
    artifacts: {made: {paths: out}}
    reports: {junit: out/*.xml}
    outputs: {size: {type: integer}}
    steps:
      - run: |
          mkdir -p out && seq 1 2000 >"out/$PISTAGE_MATRIX_PART.txt"
          echo '<testsuite><testcase name="works"/></testsuite>' >out/tests.xml
          echo 2000 >"$PISTAGE_OUTPUTS/size"
        cache: {paths: [packages], key: packages}
  use:
    needs: [make]
    files: {in/: make.made}
    steps:
      - run: wc -l in/*/*; echo "opens with $PASSWORD"
        secrets: {PASSWORD: door}
""",
    "approved": """
name: approved
image: none
uses:
  deploy:
    approve: {by: [ada], message: "Deploy?", inputs: {ticket: {required: true}}}
    run: echo "$APPROVAL_TICKET by $APPROVED_BY"
""",
    "released": """
name: released
image: none
tasks:
  build: {reuse: {for: forever}, artifacts: {program: out}, run: mkdir out && echo 1 >out/version}
  ship: {needs: build, deploys: staging, files: {in/: build.program}, run: ls -R in}
""",
    "calls": """
name: calls
image: none
run_timeout: 1h
tasks:
  list: {outputs: {regions: {type: list}}, run: 'echo ''["eu", "us"]'' >"$PISTAGE_OUTPUTS/regions"'}
  once: {call: Export, with: {region: asia}}
  each:
    needs: list
    call: Export
    matrix: {region: '{{ .needs.list.outputs.regions }}'}
    with: {region: '{{ .matrix.region }}'}
  pause: {wait: 1s}
  build:
    matrix: {target: [.NET8, linux]}
    concurrency: {group: builds, limit: 1}
    artifacts: {program: {paths: out, step: compile, touch: false}}
    steps:
      - name: compile
        run: mkdir out; echo {{ .matrix.target }} >out/target; ln -s ../sources out/sources
      - run: rm -r out
  report:
    needs: [once, each, pause, build]
    files: {once/: once.rows, each/: each.rows, built/: build.program}
    run: cat once/rows.csv each/*/rows.csv built/*/target
""",
    "hides failures": """
name: hides failures
image: none
tasks:
  test:
    artifacts: {program: [junit.xml, absent.txt]}
    reports: {junit: junit.xml}
    run: |
      false | true
      echo '<testsuite><testcase name="adds"><failure/></testcase></testsuite>' >junit.xml
  build: {when: false, artifacts: {site: public}, run: 'true'}
  publish: {needs: [test, build], files: [build.site], run: 'true'}
""",
}
CALLED = """
name: Export
image: none
with: {region: eu}
tasks:
  extract: {artifacts: {rows: rows.csv}, run: echo "a row of $PISTAGE_PARAM_REGION" >rows.csv}
"""
SCHEDULED = """
name: report
image: none
schedule: {cron: "0 3 1 1 *", timezone: Europe/Berlin, overlap: skip, with: {day: monday}}
with: {day: sunday}
run: echo "{{ .day }}"
"""
TOLERATED = "name: tolerated\nimage: none\nschedule: '0 0 3 1 1 ? 2150'\nrequire_approval: true\nrun: echo ran | cat\n"
AFTER = "name: follows\nimage: none\nafter: {pipeline: succeeds, state: succeeded}\nrun: echo follows\n"
ACTION = 'name: Greet\nimage: none\ninputs: {who: {type: string, required: true}}\nrun: echo "hello {{ .who }}"\n'
#: The first commit of the repository. The task `docs` is skipped for most later ones.
COMMITTED = {
    ".pistage/ci.yaml": """
name: CI
on: {push: [main, broken], tag: 'v*', pull_request: true}
image: none
uses:
  test:
    steps:
      - run: test ! -e broken.txt; mkdir -p packages; echo 1 >packages/one
        cache: {paths: [packages], key: packages}
  docs: {paths: [docs], run: ls docs}
""",
    ".pistage/lint.yaml": "name: Lint\non: {push: [main]}\nimage: none\nrun: echo clean\n",
    ".pistage/nightly.yaml": "name: Nightly\nschedule: '0 0 3 1 1 ? 2150'\nimage: none\nrun: ls docs\n",
    "docs/index.md": "# Prices\n",
}
REPOSITORY_ROUTE = "/api/v1/repositories/shop%2Fprices"
#: The first commit of the second repository.
WEBSITE_FILES = {
    ".pistage/pages.yaml": """
name: Pages
on: {push: [main], pull_request: true}
image: none
tasks:
  build:
    artifacts: {pages: out}
    run: |
      mkdir out; seq 1 2000 >out/index.html
      echo '## Built 1 page' >>"$PISTAGE_SUMMARY"
      echo '::warning file=tests/test_links.py,line=1,title=Slow::Check fewer links'
  test:
    needs: build
    files: [build.pages]
    split: {files: 'tests/test_*.py', jobs: 2}
    reports: {junit: junit.xml}
    run: |
      test -s out/index.html
      printf '<testsuite><testcase name="works" file="%s" time="2"/></testsuite>' "$(cat "$PISTAGE_SPLIT")" >junit.xml
  styles: {changed: [styles], run: ls styles}
""",
    ".pistage/preview.yaml": """
name: Preview
on: {pull_request: true, pull_request_closed: true}
image: none
tasks:
  deploy:
    when: .git.event == 'pull_request'
    deploys: review/{{ .git.pull_request.number }}
    run: echo up
  remove:
    when: .git.event == 'pull_request_closed'
    retires: review/{{ .git.pull_request.number }}
    run: echo down
""",
    "tests/test_links.py": "pass\n",
    "tests/test_titles.py": "pass\n",
    "styles/main.css": "p {}\n",
}
WEBSITE_ROUTE = "/api/v1/repositories/shop%2Fwebsite"
#: The first commit of the third repository.
BILLING_FILES = {
    ".pistage/release.yaml": """
name: Release
on: {push: [main], pull_request: true}
image: none
tasks:
  test: {run: cat version}
  review:
    when: .git.event == 'pull_request' and 'slow' in .git.pull_request.labels and .git.pull_request.is_draft
    run: echo reviewed
  ship:
    needs: test
    when: .git.event == 'push'
    deploys: production
    secrets: {KEY: release-key, SPARE: {name: absent, optional: true}}
    outputs: [environment_url]
    run: echo "shipped $(cat version)" | cat; echo https://billing.example >"$PISTAGE_OUTPUTS/environment_url"
""",
    "version": "0\n",
}
BILLING_ROUTE = "/api/v1/repositories/shop%2Fbilling"
PRODUCTION_ROUTE = "/api/v1/environments/production"

#: Routes whose responses later versions must reproduce. `{run}` is replaced with the id of every run.
ROUTES = (
    "/openapi.json",
    "/api/v1/runs",
    "/api/v1/runs/{run}",
    "/api/v1/runs/{run}/plan",
    "/api/v1/runs/{run}/events",
    "/api/v1/runs/{run}/notices",
    "/api/v1/actions",
    "/api/v1/actions/Greet",
    "/api/v1/actions/Greet/schema",
    "/api/v1/schedules",
    "/api/v1/schedules/report/fires",
    "/api/v1/webhooks",
    "/api/v1/webhooks/push",
    "/api/v1/afters",
    "/api/v1/afters/follows",
    "/api/v1/notices",
    "/api/v1/queues",
    "/api/v1/retention",
    "/api/v1/agents",
)
#: Additional routes of releases that have secrets, artifacts and test reports.
LATER_ROUTES = (
    "/api/v1/secrets",
    "/api/v1/secrets/door",
    "/api/v1/registries",
    "/api/v1/runs/{run}/source",
    "/api/v1/runs/{run}/artifacts",
    "/api/v1/runs/{run}/tests",
)
#: Additional routes of releases that have users, projects and repositories. Tokens and pending approvals are omitted,
#: because they would expire in a record.
TEAM_ROUTES = (
    "/api/v1/users",
    "/api/v1/projects",
    "/api/v1/members",
    "/api/v1/members?project=shop",
    "/api/v1/runs?project=shop",
    "/api/v1/audit",
    "/api/v1/forges",
    "/api/v1/repositories",
    REPOSITORY_ROUTE,
    *(f"{REPOSITORY_ROUTE}/heads?kind={kind}" for kind in ("branch", "tag", "pull_request")),
    f"{REPOSITORY_ROUTE}/deliveries",
    "/api/v1/schedules/shop%2Fprices%2Fnightly/source",
    "/api/v1/environments",
)
#: Additional routes of releases that have previews, summaries and frozen environments.
PREVIEW_ROUTES = (
    WEBSITE_ROUTE,
    "/api/v1/runs/{run}/problems",
    "/api/v1/runs/{run}/summaries",
    "/api/v1/schedules/report/runs",
    "/api/v1/environments/staging",
    "/api/v1/environments/review%2F2",
)
#: Additional routes of releases that have paused environments, and secrets with a value for each environment.
PAUSE_ROUTES = (
    BILLING_ROUTE,
    f"{BILLING_ROUTE}/heads?kind=pull_request",
    PRODUCTION_ROUTE,
    "/api/v1/secrets/release-key?environment=production",
)


class Cluster:
    """One master and one agent, as processes of the version that `pistage` starts."""

    def __init__(self, pistage: Sequence[str], directory: Path) -> None:
        port = free_port()
        self.pistage, self.directory, self.url = pistage, directory, f"http://127.0.0.1:{port}"
        self.environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory / "home"),
            "PISTAGE_TOKEN": TOKEN,
            "LATER": PASSWORD,
        }
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.key = directory / "cluster.key"  # absent from the data of a release without secrets
        self.archive = directory / "archive"  # only in the records of one master, from 0.7.0 on
        self.forge = RecordedForge(directory / "forge") if (directory / "forge").exists() else None

    def make_key(self) -> None:
        """Create the cluster key with which masters encrypt secrets, if the release supports it."""
        subprocess.run(
            [*self.pistage, "cluster", "key", str(self.key)], env=self.environ, capture_output=True, check=False
        )

    def serve(self, role: str, *flags: str) -> None:
        command = [*self.pistage, "serve", "--role", role, "--data-dir", str(self.directory / role), *flags]
        self.processes[role] = subprocess.Popen(
            command, env=self.environ, cwd=self.directory, stderr=subprocess.DEVNULL
        )

    def start(self) -> None:
        listen = self.url.removeprefix("http://")
        self.serve("master", "--listen", listen, *self.flags_of_master())
        until(lambda: self.get("/readyz"))

    def flags_of_master(self) -> tuple[str, ...]:
        return (
            *MASTER_FLAGS,
            *(("--cluster-key-file", str(self.key), "--secret-variables", "LATER") if self.key.exists() else ()),
            *(("--archive", ARCHIVE_URL, "--archive-after", "1s") if self.archive.exists() else ()),
        )

    def command(self, *words: str) -> None:
        environ = self.environ | {"PISTAGE_SERVER": self.url}
        subprocess.run([*self.pistage, *words], env=environ, cwd=self.directory, stdout=subprocess.DEVNULL, check=True)

    def start_agent(self) -> None:
        """Start the agent, unless it is already running."""
        if "agent" in self.processes:
            return
        self.serve("agent", "--masters", self.url, "--runtime", "host", *FLAGS)
        until(lambda: any(agent["is_connected"] for agent in self.json("GET", "/api/v1/agents")["items"]))

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.processes.clear()

    def close(self) -> None:
        self.kill()
        if self.forge is not None:
            self.forge.close()

    def request(self, method: str, path: str, body: bytes | None = None, **headers: str) -> bytes:
        headers = {"Authorization": f"Bearer {TOKEN}"} | {
            name.replace("_", "-"): value for name, value in headers.items()
        }
        request = urllib.request.Request(self.url + path, data=body, method=method, headers=headers)
        until = time.monotonic() + 60
        while True:
            try:
                with urllib.request.urlopen(request, timeout=30) as response:
                    return bytes(response.read())
            except urllib.error.HTTPError as error:
                with error:
                    said = error.read().decode(errors="replace")
                if "this was not done" not in said or time.monotonic() > until:  # a busy machine causes elections
                    error.add_note(f"{method} {path}: {said}")
                    raise
            time.sleep(0.2)

    def get(self, path: str, **headers: str) -> bytes:
        return self.request("GET", path, **headers)

    def json(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        data = body.encode() if isinstance(body, str) else None if body is None else json.dumps(body).encode()
        headers |= {} if body is None or isinstance(body, str) else {"Content_Type": "application/json"}
        answer = self.request(method, path, data, **headers)
        return json.loads(answer) if answer else None

    def run(self, name: str) -> dict[str, Any]:
        return dict(self.json("POST", "/api/v1/runs", DOCUMENTS[name]))

    def reaches(self, run: dict[str, Any], *states: str) -> None:
        until(lambda: self.json("GET", f"/api/v1/runs/{run['id']}")["state"] in states)

    def runs_of(self, commit: str) -> list[dict[str, Any]]:
        return list(self.json("GET", f"/api/v1/runs?commit={commit}")["items"])


def until(condition: Callable[[], Any], timeout_s: float = 60.0) -> None:
    """Poll until `condition` is true, ignoring connection errors. Raise TimeoutError after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (urllib.error.URLError, ConnectionError):
            pass
        time.sleep(0.1)
    raise TimeoutError("the cluster did not get there")


def do_some_of_everything(cluster: Cluster) -> None:
    """Use every feature of the release, leaving one run in progress and one queued."""
    call = cluster.json
    call("PUT", "/api/v1/notices/ops", {"url": "http://127.0.0.1:9/", "on": ["failed", "succeeded"], "secret": SECRET})
    call("PUT", "/api/v1/queues/nights", {"priority": 3, "limit": 2, "placing": "pack"})
    call("PUT", "/api/v1/retention/*", {"age_s": None, "bytes_max": None, "runs_max": 1000})
    cluster.request("PUT", "/api/v1/actions/Greet", b"name: Greet\nimage: none\nrun: echo hello\n")
    cluster.request("PUT", "/api/v1/actions/Greet", ACTION.encode())
    call("POST", "/api/v1/runs", SCHEDULED)
    call("POST", "/api/v1/runs", AFTER)
    call("PUT", "/api/v1/webhooks/push", {"action": "Greet", "inputs": {"who": "sender.login"}, "secret": SECRET})
    delivered = deliver(cluster, "ada")["run"]
    succeeded, failed, cancelled = (cluster.run(name) for name in ("succeeds", "fails", "cancelled"))
    cluster.reaches(cancelled, "running")
    call("POST", f"/api/v1/runs/{cancelled['id']}/cancel", {"reason": "no longer wanted"})
    for run, state in (
        (delivered, "succeeded"),
        (succeeded, "succeeded"),
        (failed, "failed"),
        (cancelled, "cancelled"),
    ):
        cluster.reaches(run, state)
    call("POST", f"/api/v1/runs/{succeeded['id']}/pin")
    cluster.reaches(call("POST", f"/api/v1/runs/{failed['id']}/retry", {"failed": True}), "failed")
    if cluster.key.exists():
        store_files_and_secrets(cluster)
    routes = call("GET", "/openapi.json")["paths"]
    if "/api/v1/repositories" in routes:
        use_repository(cluster, as_ada=add_team(cluster))
    if "/api/v1/environments" in routes:
        store_results(cluster)
    if "/api/v1/environments/{name}/freeze" in routes:
        protect_environment(cluster)
        use_previews(cluster)
    if "/api/v1/environments/{name}/resume" in routes:
        use_calls(cluster)
        roll_back_a_release(cluster)
    if call("GET", "/api/v1/cluster")["version"] == "0.7.0":
        store_what_later_releases_refuse(cluster)
    if cluster.forge is not None:
        leave_statuses_unposted(cluster, cluster.forge)
    until(lambda: all(run["finished_at"] for run in call("GET", "/api/v1/runs")["items"]))
    cluster.run("waits")
    last = cluster.run("goes on")
    until(lambda: b"attempt 1" in cluster.get(f"/api/v1/runs/{last['id']}/logs", Accept="application/octet-stream"))


def deliver(cluster: Cluster, sender: str) -> Any:
    body = json.dumps({"sender": {"login": sender}}).encode()
    signature = "sha256=" + hmac.new(SECRET.encode(), body, hashlib.sha256).hexdigest()
    return json.loads(cluster.request("POST", "/hooks/push", body, X_Hub_Signature_256=signature))


def store_files_and_secrets(cluster: Cluster) -> None:
    """Store secrets, a registry login, artifacts and a cache. Only releases with a cluster key support these."""
    cluster.json("PUT", "/api/v1/secrets/door", {"value": PASSWORD, "untrusted": True})
    cluster.json("PUT", "/api/v1/secrets/later", {"source": "env:LATER"})
    cluster.json("PUT", "/api/v1/registries/registry.example", {"username": "ada", "password": PASSWORD})
    for _ in range(2):  # the second run uses the cache of the first
        cluster.reaches(cluster.run("with files"), "succeeded")


def store_results(cluster: Cluster) -> None:
    """Store a reusable result, a hit, two deployments and the results of a backfill."""
    for _ in range(2):
        cluster.reaches(cluster.run("released"), "succeeded")
    cluster.json("POST", "/api/v1/schedules/report/backfill", {"from": "2024-01-01", "to": "2025-01-01"})
    until(lambda: cluster.json("GET", "/api/v1/schedules/report")["backfill"]["state"] == "finished")


def add_team(cluster: Cluster) -> str:
    """Add users, a second project with a run, and two decided approvals.

    Return the Authorization header of the user `ada`.
    """
    call = cluster.json
    call("PUT", "/api/v1/projects/shop", {"is_public": True, "quota": {"runs": 5}})
    call("PUT", "/api/v1/retention/*?project=shop", {"age_s": None})
    call("PUT", "/api/v1/users/ada", {"password": PASSWORD})
    call("PUT", "/api/v1/users/robot", {"kind": "service"})
    call("PUT", "/api/v1/members/ada", {"role": "admin"})
    call("PUT", "/api/v1/members/robot?project=shop", {"role": "runner"})
    as_ada = "Bearer " + call("POST", "/api/v1/tokens", {"user": "ada", "all_projects": True})["token"]
    call("POST", "/api/v1/runs?project=shop", "name: elsewhere\nimage: none\nrun: echo shop\n")
    until(lambda: call("GET", "/api/v1/runs?project=shop")["items"][0]["state"] == "succeeded")
    for decision in ({"with": {"ticket": "OPS-12"}}, {"reject": True, "comment": "not on a Friday"}):
        decide(cluster, cluster.run("approved"), decision, as_ada)
    return as_ada


def decide(cluster: Cluster, run: dict[str, Any], decision: dict[str, Any], authorization: str) -> None:
    route = f"/api/v1/approvals?run={run['id']}"
    until(lambda: cluster.json("GET", route)["items"])
    decision = decision | {"task": cluster.json("GET", route)["items"][0]["task"]}
    cluster.json("POST", f"/api/v1/runs/{run['id']}/approve", decision, Authorization=authorization)


def use_repository(cluster: Cluster, *, as_ada: str) -> None:
    """Add a repository with runs of every event."""
    call = cluster.json
    forge = cluster.forge = RecordedForge(cluster.directory / "forge")

    def posted(commit: str, context: str, state: str = "success") -> None:
        until(lambda: forge.states(commit).get(f"Pistage/{context}") == state)

    forge.push(COMMITTED)
    call("PUT", "/api/v1/forges/git", forge.site.body)
    call("PUT", REPOSITORY_ROUTE, {"forge": "git", "path": REPOSITORY}, Authorization=as_ada)
    call("PUT", "/api/v1/secrets/deploy", {"value": PASSWORD, "repositories": [REPOSITORY], "branches": ["main"]})
    green = forge.push({"docs/more.md": "More\n"})
    posted(green, "ci")
    posted(green, "lint")
    forge.tag("v1")
    posted(green, "ci (tag)")
    cluster.reaches(call("POST", "/api/v1/schedules/shop%2Fprices%2Fnightly/run"), "succeeded")
    red = forge.push({"broken.txt": "broken\n"}, "broken")
    posted(red, "ci", "failure")
    posted(forge.open_pull_request("feature"), "ci")
    of_fork = forge.open_pull_request("stranger", is_fork=True)
    until(lambda: cluster.runs_of(of_fork))
    decide(cluster, cluster.runs_of(of_fork)[0], {}, as_ada)
    posted(of_fork, "ci")


def protect_environment(cluster: Cluster) -> None:
    """Give an environment approvers, a secret and a freeze, and store a login for image pushes."""
    cluster.json("PUT", "/api/v1/environments/staging", {"repositories": [REPOSITORY], "approved_by": ["ada"]})
    cluster.json("PUT", "/api/v1/secrets/staging-key", {"value": PASSWORD, "environments": ["staging"]})
    cluster.json("PUT", "/api/v1/environments/staging/freeze", {"reason": "stocktaking"})
    cluster.json("PUT", "/api/v1/secrets/push:registry.example", {"value": f"ada:{PASSWORD}"})


def use_previews(cluster: Cluster) -> None:
    """Add a repository with split tests, summaries, annotations and comments. Deploy two previews, and retire one."""
    forge = cluster.forge
    assert forge is not None
    forge.push(WEBSITE_FILES, path=WEBSITE)
    cluster.json("PUT", WEBSITE_ROUTE, {"forge": "git", "path": WEBSITE, "comments": True, "reuse_merged": True})
    forge.push({"styles/print.css": "a {}\n"}, path=WEBSITE)
    wait_for_runs(cluster, WEBSITE, 1)
    for branch in ("logo", "footer"):
        forge.open_pull_request(branch, path=WEBSITE)
    wait_for_runs(cluster, WEBSITE, 5)
    until(lambda: len(forge.website.comments) == 2)
    forge.close_pull_request(1, path=WEBSITE)
    wait_for_runs(cluster, WEBSITE, 6)
    until(lambda: cluster.json("GET", WEBSITE_ROUTE)["unposted"] == [])


def use_calls(cluster: Cluster) -> None:
    """Run calls, a wait and matrix variants, and store a registry login that has a source."""
    cluster.request("PUT", "/api/v1/actions/Export", CALLED.encode())
    cluster.reaches(cluster.run("calls"), "succeeded")
    cluster.json("PUT", "/api/v1/registries/mirror.example/source", {"source": "env:LATER", "username": "ada"})


def roll_back_a_release(cluster: Cluster) -> None:
    """Add a repository with two releases and a labeled draft. A rollback leaves its environment paused."""
    forge = cluster.forge
    assert forge is not None
    forge.push(BILLING_FILES, path=BILLING)
    cluster.json("PUT", BILLING_ROUTE, {"forge": "git", "path": BILLING})
    cluster.json("PUT", PRODUCTION_ROUTE, {"repositories": [BILLING]})
    for name in ("production", "staging"):
        cluster.json("PUT", "/api/v1/secrets/release-key", {"value": f"{PASSWORD}-{name}", "environments": [name]})
    for version in (1, 2):
        forge.push({"version": f"{version}\n"}, path=BILLING)
        wait_for_runs(cluster, BILLING, version)
    cluster.json("POST", f"{PRODUCTION_ROUTE}/rollback", {})
    forge.open_pull_request("discounts", path=BILLING)
    wait_for_runs(cluster, BILLING, 4)
    forge.add_label(1, "slow", path=BILLING)
    forge.make_draft(1, path=BILLING)
    wait_for_runs(cluster, BILLING, 5)
    until(lambda: cluster.json("GET", BILLING_ROUTE)["unposted"] == [])


def store_what_later_releases_refuse(cluster: Cluster) -> None:
    """Store a green run with hidden failures, a schedule with an ignored key, and a secret with a value for each
    repository.
    """
    cluster.reaches(cluster.run("hides failures"), "succeeded")
    cluster.json("POST", "/api/v1/runs", TOLERATED)
    for name in (REPOSITORY, WEBSITE):
        cluster.json("PUT", "/api/v1/secrets/cdn-key", {"value": f"{PASSWORD}-{name}", "repositories": [name]})


def wait_for_runs(cluster: Cluster, repository: str, count: int) -> None:
    """Wait until a repository has exactly `count` runs, which have all succeeded."""
    route = f"/api/v1/runs?repository={repository}"
    until(lambda: [run["state"] for run in cluster.json("GET", route)["items"]] == ["succeeded"] * count)


def leave_statuses_unposted(cluster: Cluster, forge: RecordedForge) -> None:
    """Push a commit whose two statuses the Git provider refuses, and save the provider's state."""
    forge.refuse_statuses()
    unposted = forge.push({"prices.txt": "1\n"})
    until(lambda: [run["state"] for run in cluster.runs_of(unposted)] == ["succeeded"] * 2)
    forge.save()


def answers(cluster: Cluster) -> dict[str, Any]:
    """Return the API responses by path. Logs are represented by the SHA-256 of their bytes."""
    runs = [run["id"] for run in cluster.json("GET", "/api/v1/runs")["items"]]
    routes = (*ROUTES, *(LATER_ROUTES if cluster.key.exists() else ()), *(TEAM_ROUTES if cluster.forge else ()))
    routes += PREVIEW_ROUTES if cluster.forge and cluster.forge.website.pulls else ()
    routes += PAUSE_ROUTES if cluster.forge and cluster.forge.billing.pulls else ()
    paths = [path.replace("{run}", run) for path in routes for run in (runs if "{run}" in path else runs[:1])]
    said = {path: cluster.get(path).decode() for path in paths}
    logs = [f"/api/v1/runs/{run}/logs" for run in runs]
    return said | {
        path: hashlib.sha256(cluster.get(path, Accept="application/octet-stream")).hexdigest() for path in logs
    }


def main(pistage: str, name: str) -> None:
    """Write `data-NAME.tar.gz`."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        cluster = Cluster([pistage], directory)
        cluster.make_key()
        cluster.archive.mkdir()
        try:
            cluster.start()
            cluster.start_agent()
            do_some_of_everything(cluster)
            cluster.kill()
            cluster.start()
            until(lambda: is_archived(cluster), timeout_s=600)
            cluster.command("cluster", "backup", "backup")
            (directory / "answers.json").write_text(json.dumps(answers(cluster), indent=1, sort_keys=True))
        finally:
            cluster.close()
        for file in directory.glob("master/state/*/state.db-[ws][ah][lm]"):
            file.unlink()
        write_archive(f"data-{name}.tar.gz", directory, "master", "backup", "archive")


def is_archived(cluster: Cluster) -> bool:
    """Return whether the archive has the logs of all finished runs."""
    with tempfile.TemporaryDirectory() as copy:  # the master locks its database
        for file in cluster.directory.glob("master/state/*/state.db*"):
            shutil.copy(file, copy)
        with closing(sqlite3.connect(f"{copy}/state.db")) as db:
            return not db.execute(UNARCHIVED).fetchall()


def write_archive(name: str, directory: Path, *parts: str) -> None:
    with tarfile.open(Path(__file__).with_name(name), "w:gz") as archive:
        for part in ("answers.json", *parts, "agent", "forge", "cluster.key"):
            if (directory / part).exists():
                archive.add(directory / part, part, filter=lambda one: None if one.name.endswith(".sample") else one)


if __name__ == "__main__":
    main(*sys.argv[1:])
