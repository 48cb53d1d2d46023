# Builds an image from a Dockerfile and pushes it to a registry, without a Docker engine and without privileges. Use it to
# publish what a run has tested.
#
#   name: Publish
#   workspace: shared
#   env: {DOCKER_USERNAME: ci}
#   secrets: {DOCKER_PASSWORD: registry-password}
#   tasks:
#     main:
#       - dep: Clone Repository
#         with: {repo: 'https://example.org/shop.git', path: shop}
#       - dep: Build and Push Image
#         with: {image: 'registry.example.org/shop:7', path: shop}
name: Build and Push Image
effects: .push
description: >-
  Builds an image from a Dockerfile and pushes it to a registry. DOCKER_USERNAME and DOCKER_PASSWORD must hold the login of the
  registry, or DOCKER_AUTH_CONFIG the contents of a Docker `config.json`.
image: ghcr.io/osscontainertools/kaniko:v1.28.3-debug
workspace: shared
inputs:
  image: {required: true, pattern: '^[^-\s][^\s]*$', description: 'the image name, with registry and tag'}
  path: {default: '.', min_length: 1, description: the build context directory}
  dockerfile: {default: Dockerfile, min_length: 1, description: 'the Dockerfile, relative to `path`'}
  arguments: {type: list, default: [], items: {pattern: '^\w+='}, description: 'values of `ARG`, as `NAME=value`'}
  stage: {default: '', description: 'the stage to build; the last one by default'}
  push: {type: boolean, default: true, description: 'whether to push the image after building it'}
# kaniko builds in its own container, and by these puts it back as it was.
env: {KANIKO_PRESERVE_CONTEXT: '1', KANIKO_PRE_CLEANUP: '1', KANIKO_CLEANUP: '1'}
# A container with one step would get the engine's init, which is mounted in /sbin and spoils images where that is a link.
tasks:
  main:
    - name: look at the Dockerfile
      run: |
        [ -x /kaniko/executor ] || { echo "this action runs kaniko in a container: choose an agent that runs containers" >&2; exit 1; }
        case $PISTAGE_PARAM_PATH in /*) cd "$PISTAGE_PARAM_PATH" ;; *) cd "./$PISTAGE_PARAM_PATH" ;; esac
        case $PISTAGE_PARAM_DOCKERFILE in http://* | https://*) exit ;; esac
        exec <"$PISTAGE_PARAM_DOCKERFILE"
        # Stages before the last may work in /workspace if that is what they are built from: their files are there already.
        [ "$PWD$PISTAGE_PARAM_STAGE" = /workspace ] && last=1 || last=0
        awk -v last=$last '
          { word = toupper($1); is_there = $NF ~ /^"?\/workspace([\/"\r]|$)/; is_relative = $NF !~ /^"?[\/$\\]/ }
          word == "FROM" { is_inside = 0; if (last) line = "" }
          word == "WORKDIR" && !is_relative { is_inside = is_there }
          word ~ /^(COPY|ADD)$/ && (is_there || is_inside && is_relative) { line = $0 }
          END { if (line) { print line ": /workspace is that of the task, and gets into no image: choose another directory"; exit 1 } }
        ' >&2
    - name: build the image
      run: |
        if [ "$PISTAGE_PARAM_PUSH" = true ]; then
          set -- "--destination=$PISTAGE_PARAM_IMAGE"
        else
          set -- --no-push
        fi
        config=${DOCKER_AUTH_CONFIG:-}
        if [ -z "$config" ] && [ -n "${DOCKER_USERNAME:-}" ] && [ -n "${DOCKER_PASSWORD:-}" ]; then
          case ${PISTAGE_PARAM_IMAGE%%/*} in
            "$PISTAGE_PARAM_IMAGE" | docker.io) registry=https://index.docker.io/v1/ ;;
            *.* | *:* | localhost) registry=${PISTAGE_PARAM_IMAGE%%/*} ;;
            *) registry=https://index.docker.io/v1/ ;;
          esac
          login=$(printf '%s:%s' "$DOCKER_USERNAME" "$DOCKER_PASSWORD" | base64 | tr -d '\n')
          config="{\"auths\": {\"$registry\": {\"auth\": \"$login\"}}}"
        elif [ -z "$config" ] && [ "$PISTAGE_PARAM_PUSH" = true ]; then
          [ -n "${DOCKER_USERNAME:-}" ] && missing=DOCKER_PASSWORD || missing=DOCKER_USERNAME
          echo "$missing is not set: pass the registry login with 'secrets' in this step, or a config.json as DOCKER_AUTH_CONFIG" >&2
          exit 1
        fi
        export DOCKER_CONFIG=/kaniko/.docker
        mkdir -p "$DOCKER_CONFIG"
        (umask 077; printf '%s\n' "$config" >"$DOCKER_CONFIG/config.json")
        trap 'rm -f "$DOCKER_CONFIG/config.json"' EXIT
        trap 'exit 143' TERM
        # From a list in JSON to a line for each item, with the escapes of printf.
        arguments=$(printf '%s\n' "$PISTAGE_PARAM_ARGUMENTS" | sed 's/\\\\/\\0134/g; s/\\"/\\0042/g; s/^\["*//; s/"*\]$//; s/", *"/\n/g')
        while IFS= read -r argument; do
          argument=$(printf '%b.' "$argument")
          [ "$argument" = . ] || set -- "$@" "--build-arg=${argument%.}"
        done <<LINES
        $arguments
        LINES
        [ -z "$PISTAGE_PARAM_STAGE" ] || set -- "$@" "--target=$PISTAGE_PARAM_STAGE"
        # kaniko looks for the Dockerfile in its working directory first.
        case $PISTAGE_PARAM_PATH in /*) cd "$PISTAGE_PARAM_PATH" ;; *) cd "./$PISTAGE_PARAM_PATH" ;; esac
        # What Pistage keeps in this container must neither be removed nor get into the image.
        /kaniko/executor --ignore-path=/.pistage --ignore-path=/pistage/outputs "--context=dir://$PWD" \
          "--dockerfile=$PISTAGE_PARAM_DOCKERFILE" "$@"
