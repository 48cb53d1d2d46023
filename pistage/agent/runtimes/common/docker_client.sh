#!/bin/sh
# The `docker` command of steps. It links the plugins, because the client finds them only in the system's directories
# and in the user's configuration. private_engine.py sets the variable.

: "${shared:?}"
plugins=${DOCKER_CONFIG:-$HOME/.docker}/cli-plugins
if ! mkdir -p "$plugins" 2>/dev/null; then
  DOCKER_CONFIG=/tmp/.docker-$(id -u)
  export DOCKER_CONFIG
  plugins=$DOCKER_CONFIG/cli-plugins
  mkdir -p "$plugins"
fi
ln -s "$shared/bin/docker-"* "$plugins" 2>/dev/null
exec "$shared/docker" "$@"
