# Installs a Helm chart on a Kubernetes cluster, or upgrades it, and waits until it runs. Use it to deploy what a run has
# built.
#
#   name: Deploy
#   secrets: {KUBECONFIG: {name: production-kubeconfig, as: file}}
#   tasks:
#     main:
#       - dep: Run Helm
#         with:
#           release: shop
#           chart: oci://registry.example.org/charts/shop
#           version: 7.1.0
#           values: |
#             replicas: 3
name: Run Helm
effects: true
description: >-
  Installs or upgrades a Helm chart on a Kubernetes cluster. KUBECONFIG must hold the path of a kubeconfig, or its text.
image: alpine/helm:3.16.3
inputs:
  release: {required: true, pattern: '^[a-z0-9][a-z0-9-]*$', description: the name of the release}
  chart: {default: '', description: 'a directory, an `oci://` address, or with `repo` a name; not needed to uninstall'}
  repo: {default: '', description: the address of a repository that has the chart}
  version: {default: '', description: 'the version of the chart; the latest by default'}
  namespace: {default: default, min_length: 1, description: 'the namespace, created if missing'}
  values: {default: '', description: 'values for the chart, as YAML; if no values are given, the release keeps its current values'}
  values_file: {default: '', description: 'a values file; needs `workspace: shared` if another container wrote it'}
  command: {type: enum, options: [upgrade, uninstall], default: upgrade, description: '`upgrade` also installs; `uninstall` fails if there is no such release'}
  wait: {type: integer, min: 0, max: 86400, default: 300, description: 'seconds to wait for the release to be ready; 0 does not wait'}
run: |
  if [ -z "${KUBECONFIG:-}" ]; then
    echo "KUBECONFIG is not set: pass a kubeconfig, as a path or as text, with 'secrets' in this step" >&2
    exit 1
  fi
  files=$(mktemp -d)
  trap 'rm -rf "$files"' EXIT
  trap 'exit 143' TERM
  export KUBECACHEDIR="$files/kube"
  case $KUBECONFIG in
    *clusters:* | *'"clusters"'*)
      (umask 077; printf '%s\n' "$KUBECONFIG" >"$files/kubeconfig")
      export KUBECONFIG="$files/kubeconfig" ;;
    /*) ;;
    *) KUBECONFIG=$PWD/$KUBECONFIG ;;
  esac
  set -- "--namespace=$PISTAGE_PARAM_NAMESPACE"
  [ "$PISTAGE_PARAM_WAIT" = 0 ] || set -- "$@" --wait "--timeout=${PISTAGE_PARAM_WAIT}s"
  if [ "$PISTAGE_PARAM_COMMAND" = uninstall ]; then
    helm uninstall "$@" -- "$PISTAGE_PARAM_RELEASE"
    exit
  fi
  if [ -z "$PISTAGE_PARAM_CHART" ]; then
    echo "there is nothing to install: give 'chart'" >&2
    exit 1
  fi
  [ -z "$PISTAGE_PARAM_REPO" ] || set -- "$@" "--repo=$PISTAGE_PARAM_REPO"
  [ -z "$PISTAGE_PARAM_VERSION" ] || set -- "$@" "--version=$PISTAGE_PARAM_VERSION"
  case $PISTAGE_PARAM_VALUES_FILE in
    '') ;;
    *://*) set -- "$@" "--values=$PISTAGE_PARAM_VALUES_FILE" ;;
    *) cat <"$PISTAGE_PARAM_VALUES_FILE" >"$files/file.yaml" # Helm reads commas and quotes in a name
       set -- "$@" "--values=$files/file.yaml" ;;
  esac
  printf '%s\n' "$PISTAGE_PARAM_VALUES" >"$files/values.yaml"
  # A chart with an address is kept out of the user's cache. Helm looks for it in the index of each added repository.
  case $PISTAGE_PARAM_REPO$PISTAGE_PARAM_CHART in *://*)
    mkdir -p "$files/cache/repository"
    for index in "${HELM_CACHE_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/helm}"/repository/*-index.yaml; do
      [ ! -e "$index" ] || cp "$index" "$files/cache/repository"
    done
    export HELM_CACHE_HOME="$files/cache" ;;
  esac
  # Helm would take a directory of the chart's name, and not ask the repository.
  [ -z "$PISTAGE_PARAM_REPO" ] || { mkdir "$files/empty" && cd "$files/empty"; }
  helm upgrade --install --create-namespace "$@" "--values=$files/values.yaml" -- "$PISTAGE_PARAM_RELEASE" "$PISTAGE_PARAM_CHART"
