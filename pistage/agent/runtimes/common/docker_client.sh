#!/bin/sh
# The `docker` command of steps. It links the plugins, because the client finds them only in the system's directories
# and in the user's configuration. private_engine.py sets `pistage_shared`.
# Variables have a prefix, because an assignment would change a step's exported variable of the same name.

: "${pistage_shared:?}"
pistage_plugins=${DOCKER_CONFIG:-$HOME/.docker}/cli-plugins
if ! mkdir -p "$pistage_plugins" 2>/dev/null; then
  DOCKER_CONFIG=/tmp/.docker-$(id -u)
  export DOCKER_CONFIG
  pistage_plugins=$DOCKER_CONFIG/cli-plugins
  mkdir -p "$pistage_plugins"
fi
ln -s "$pistage_shared/bin/docker-"* "$pistage_plugins" 2>/dev/null
exec "$pistage_shared/docker" "$@"
