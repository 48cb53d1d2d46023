"""Pipeline files written for other tools, and their versions ported by following Pistage's hints."""

from dataclasses import dataclass

MAIN, OTHER, TAG = "refs/heads/main", "refs/heads/other", "refs/tags/v1"


@dataclass(frozen=True)
class Port:
    """A file before and after following its hints. Text in «» is quoted verbatim from a hint.

    `runs` lists, for each ref, the task, image and name of each step that runs.
    """

    original: str
    ported: str
    runs: dict[str, list[str]]


PORTS = {
    "Woodpecker, Go": Port(
        """
matrix: {GO: ['1.24']}
steps:
  - {name: test, image: 'golang:${GO}', commands: [go test ./...]}
  - name: release
    image: plugins/release
    settings: {title: '${CI_COMMIT_TAG}'}
    environment: {TOKEN: {from_secret: upload}}
    when: [{event: tag}, {event: push, branch: main}]
""",
        """
«name: »Release
«on: {push: true, tag: true, pull_request: true}»
uses:
  main:
    matrix: {GO: ['1.24']}
    «env: {GO: '{{ .matrix.GO }}'}»
    steps:
      - {name: test, image: 'golang:«{{ .matrix.GO }}»', run: [go test ./...]}
      - name: release
        image: plugins/release
        settings: {title: "«{{ .git.tag }}»"}
        «secrets: {TOKEN: upload}»
        «when: .git.event == 'tag' or .git.event == 'push' and .git.branch == 'main'»
""",
        {OTHER: ["main golang:1.24 test"]}
        | {ref: ["main golang:1.24 test", "main plugins/release release"] for ref in (MAIN, TAG)},
    ),
    "Dagu": Port(
        """
params: [{DAY: monday}]
steps:
  - {name: count, command: wc -l $DAY, output: LINES}
  - {name: tell, command: echo $LINES, depends: count, retryPolicy: {limit: 2}}
""",
        """
«name: »Count
«retry: 0»
image: alpine
with: {DAY: monday}
«env: {DAY: '{{ .DAY }}'}»
uses:
  count:
    «outputs: [LINES]»
    run: wc -l $DAY >«"$PISTAGE_OUTPUTS/LINES"»
  tell:
    «needs: [count]»
    «env: {LINES: '{{ .needs.»count«.outputs.LINES }}'}»
    «retry: {limit: 2}»
    run: echo $LINES
""",
        {MAIN: ['count alpine wc -l $DAY >"$PISTAGE_OUTPUTS/LINES"', "tell alpine echo $LINES"]},
    ),
}
