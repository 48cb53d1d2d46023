"""Two workflows that call two reusable workflows."""

from pathlib import Path

_ON = "runs-on: ubuntu-latest\n    container: alpine:3"
_WORKFLOWS = {
    "build": """
name: Build
on:
  workflow_call:
    inputs: {flavor: {type: string, default: plain}, loud: {type: boolean}}
    outputs:
      version: {value: '${{ jobs.make.outputs.version }}'}
      both: {value: '${{ jobs.make.outputs.version }}+${{ jobs.shout.outputs.version }}'}
jobs:
  make:
    ON
    outputs: {version: '${{ steps.v.outputs.v }}'}
    steps:
      - id: v
        run: echo "v=1-${{ inputs.flavor }}" >>"$GITHUB_OUTPUT"; echo "${{ inputs.flavor }}" >"${{ inputs.flavor }}.txt"
      - {uses: actions/upload-artifact@v4, with: {name: 'app-${{ inputs.flavor }}', path: '*.txt'}}
  shout:
    ON
    if: inputs.loud
    outputs: {version: loud}
    steps:
      - run: echo "saw ${{ github.workflow }} on ${{ github.event_name }}" | tee log
      - {uses: actions/upload-artifact@v4, with: {name: log, path: log}}
""",
    "ship": """
on:
  workflow_dispatch:
  workflow_call: {inputs: {version: {type: string, required: true}}}
jobs:
  extra: {uses: ./.github/workflows/build.yml, with: {flavor: extra}}
  ship:
    ON
    needs: extra
    steps:
      - {uses: actions/download-artifact@v4, with: {pattern: 'app-*', merge-multiple: true, path: in}}
      - run: echo "saw ${{ inputs.version }} with" $(cat in/*)
""",
    "ci": """
name: CI
on: push
jobs:
  build: {uses: ./.github/workflows/build.yml, with: {loud: true}}
  ship: {needs: build, uses: ./.github/workflows/ship.yml, with: {version: '${{ needs.build.outputs.both }}'}}
  report:
    ON
    needs: [build, ship]
    steps:
      - {uses: actions/download-artifact@v4, with: {name: log}}
      - run: echo "saw ${{ needs.build.outputs.version }} ${{ needs.ship.result }} $(wc -l <log)"
""",
    "all": """
on: push
jobs:
  each:
    strategy: {matrix: {flavor: [a, b]}}
    uses: ./.github/workflows/build.yml
    with: {flavor: '${{ matrix.flavor }}'}
  ship: {needs: each, uses: ./.github/workflows/ship.yml, with: {version: all}}
""",
}


def write_workflows() -> None:
    for name, text in _WORKFLOWS.items():
        Path(f".github/workflows/{name}.yml").write_text(text.replace("    ON\n", f"    {_ON}\n"))
