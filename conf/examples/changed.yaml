# A monorepo pipeline that tests only the directories that a push changed.
# It finds the directories itself. If you can list them, use `paths: [web/]` in each task of a file in .pistage/.
# To run it on every push: pistage webhook add push changed.yaml --event push --when ref=refs/heads/main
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
  test:                          # runs once for each changed directory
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
    when: .needs.look.outputs.parts      # a skipped task does not block its dependents
    run: echo "all that changed is fine"
