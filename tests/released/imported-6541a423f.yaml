# yaml-language-server: $schema=pistage.schema.json
# Converted from .github/workflows/ci.yml by pistage import.
# Changed: 'pull_request': the run checks out the pull request's head, not a merge with its base
# Changed: 'runs-on': steps run as root in an image, which has fewer programs than a runner
# Dropped: codecov/codecov-action: it only uploads coverage; 'reports' shows coverage here
# Dropped: 'test' with runs-on windows-latest: agents run on Linux
name: Build
on:
  push: [main]
  pull_request: true
  manual: true
  changed: {pull_request: ['!**.md']}
inputs: {w: {default: x}}
concurrency: {group: 'Build-{{ .git.ref }}', overflow: cancel-old}
compat: github
timeout: 6h
env: {WHERE: top, MODE: quick, GREET: echo saw "a  b"}
x-runner: &runner |
  [[ $PATH = */pistage/tools-* ]] || exit 0  # without a container, use the programs of the machine
  apt-get update -qq
  apt-get install -qq --no-install-recommends bc bind9-dnsutils brotli cmake default-mysql-client \
    g++ git git-lfs iproute2 iputils-ping jq locales lsb-release lsof make net-tools netcat-openbsd \
    ninja-build openssh-client postgresql-client rsync shellcheck sqlite3 time tree unzip wget \
    yamllint zip zstd $(apt-cache pkgnames pipx) >/dev/null
  localedef -i en_US -f UTF-8 en_US.UTF-8
  npm install --global --loglevel=error --prefix /usr/local yarn@1
  printf '%s\n' ~/go/bin ~/.cargo/bin ~/.local/bin >>"$GITHUB_PATH"
tasks:
  build:
    image: buildpack-deps:noble
    tools: {node: '<23', python: '<3.13', gh: '*', go-yq: '*', pyyaml: '*'}
    timeout: 5m
    steps:
      - name: Install the runner's programs
        run: *runner
      - name: false | true
        env: {GITHUB_ACTION: meta}
        run: |
          {% raw %}false | true
          [[ -e tracked.txt ]]
          echo tag=V1 >>"$GITHUB_OUTPUT"
          echo WHERE=handed >>"$GITHUB_ENV"
          mkdir bin out; printf '#!/bin/sh\necho "saw tool {{.ID}}"' >bin/tool; chmod +x bin/tool
          echo "$GITHUB_WORKSPACE/bin" >>"$GITHUB_PATH"
          touch out/.env
          {% endraw %}
      - run: sh prepare.sh
      - name: echo saw … "$MODE_TOO"
        run: |
          export MODE_TOO="${MODE-}"
          (shopt -s nocasematch; [[ "${MODE-}" == "full" ]]) || exit 0
          echo saw ${MODE-} "$MODE_TOO"
      - name: Check that GREET has its declared value
        run: |-
          [ "${GREET-}" = "echo saw \"a  b\"" ] || { echo 'a script changed GREET through $GITHUB_ENV: check the value that this task uses for env.GREET' >&2; exit 1; }
      - name: echo saw "a b"
        run: echo saw "a  b"
      - name: tool; echo 'saw …' "$WHERE" … | tee file
        run: |
          (shopt -s nocasematch; { [[ "${STEPS_META_TAG-}" == "v1" ]] && ! { [[ "${WHERE-}" == "top" ]]; }; }) || exit 0
          cd "out" || exit
          tool; echo 'saw '"${STEPS_META_TAG-}"'' "$WHERE" ${GITHUB_REF_NAME} | tee file
      - name: echo saw never
        run: |
          (shopt -s nocasematch; ! { [[ "${STEPS_META_TAG-}" == "v1" ]]; }) || exit 0
          echo saw never
      - may_fail: true
        shell: bash
        run: false | true; echo saw never
      - name: Upload the artifact out
        run: 'true'
      - name: Set outputs
        when: always
        run: |-
          printf '%s\n' "${STEPS_META_TAG-}" >"$PISTAGE_OUTPUTS/the_tag"
    outputs: {the_tag: {default: ''}}
    artifacts: {out: {paths: [out/], exclude: ['**/.*'], step: Upload the artifact out}}
  test:
    needs: [build]
    matrix: {command: ['true', true && false]}
    image: buildpack-deps:noble
    tools: {node: '<23', python: '<3.13', gh: '*', go-yq: '*', pyyaml: '*'}
    checkout: false
    files: {in: build.out}
    steps:
      - name: Install the runner's programs
        run: *runner
      - when: .matrix.command == 'true'
        env: {VALUE_1: '{{ .needs.build.outputs.the_tag }}'}
        run: |
          test ! -e tracked.txt -a ! -e in/.env
          echo "saw ${VALUE_1} in $(cut -c5- in/file)"
          true
      - when: .matrix.command == 'true && false'
        env: {VALUE_1: '{{ .needs.build.outputs.the_tag }}'}
        run: |
          test ! -e tracked.txt -a ! -e in/.env
          echo "saw ${VALUE_1} in $(cut -c5- in/file)"
          true && false
      - when: [failure, .matrix.command == 'true && false']
        run: echo saw the failure
      - when: [always, "('tag' if .git.tag != '' else 'branch') | lower == 'tag'"]
        run: echo saw never
  after:
    needs: [test]
    image: buildpack-deps:noble
    tools: {node: '<23', python: '<3.13', gh: '*', go-yq: '*', pyyaml: '*'}
    checkout: false
    steps:
      - name: Install the runner's programs
        run: *runner
      - run: echo saw never
