# Two parallel tasks that each clone a repository into their own container.
name: Build and Test
tasks:
  build:
    - dep: Clone Repository
      image: golang:1.23-bookworm
      with:
        repo: '{{ .repo }}'
        path: source
    - name: compile
      run: go build ./...
      workdir: /workspace/source
  test:
    - name: clone and vet
      dep: Clone Repository
      image: golang:1.23-bookworm
      with:
        repo: '{{ .repo }}'
        path: source
    - run: go vet ./...
      workdir: /workspace/source
    - run: go test -count=1 ./...
      workdir: /workspace/source
      timeout: 10m
      on:
        retry: 1
        reentry: go clean -testcache
        failed: go env
    - name: say so
      when: failure
      run: echo "the tests of {{ .repo }} failed" >&2
  notify:
    needs: [build, test]
    when: .webhook != ''
    steps:
      - dep: Send Webhook
        with:
          url: '{{ .webhook }}'
          body: '{"text": "built and tested"}'
resources:
  cpus: 1
  memory: 1Gi
with:
  repo: https://github.com/golang/example.git
  webhook: ''
