# A repository with several parts, of which only those are tested that a push has changed.
# It finds the parts by itself. If you can list them, a file in .pistage/ needs only `paths: [web/]` in each task.
# To run it at each push: pistage webhook add push changed.yaml --event push --when ref=refs/heads/main
#   --input repo=repository.clone_url --input before=before --input commit=after
name: Changed
image: alpine/git
with:
  repo: https://github.com/golang/example.git
  before: ''                     # the commit before the push; without one every part counts as changed
  commit: ''
tasks:
  look:
    outputs: {parts: {type: list}}
    steps:
      - dep: Clone Repository
        with: {repo: '{{ .repo }}', ref: '{{ .commit }}', path: source, depth: 0}
      - name: find what has changed
        workdir: /workspace/source
        run: |
          for part in */; do
            git diff --quiet "$PISTAGE_PARAM_BEFORE" HEAD -- "$part" || echo "${part%/}"
          done >"$PISTAGE_OUTPUTS/parts"
  test:                          # once for each of them, and not at all if there is none
    needs: look
    matrix: {part: '{{ .needs.look.outputs.parts }}'}
    steps:
      - dep: Clone Repository
        with: {repo: '{{ .repo }}', ref: '{{ .commit }}', path: source}
      - name: test
        workdir: /workspace/source
        run: ls "$PISTAGE_MATRIX_PART"
  publish:
    needs: [look, test]
    when: .needs.look.outputs.parts      # a task that is skipped does not stop those that need it
    run: echo "all that changed is fine"
