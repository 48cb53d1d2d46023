#!/bin/sh -e
# Runs the private engine. The first argument is not empty if steps need a client, and the others are flags of dockerd.
# private_engine.py sets the variables.

: "${shared:?}" "${data:?}" "${socket:?}" "${address:?}" "${resolver:?}" "${configuration:?}" "${client:?}"
trap 'touch "$shared/failed"' EXIT
command -v dockerd >/dev/null || { echo "the agent's engine_image has no dockerd"; exit 1; }
has_docker=$1
shift
chmod 755 "$shared"
echo "$configuration" >/run/engine.json
if [ "$has_docker" ]; then
  mkdir "$shared/bin"
  printf %s "$client" >"$shared/bin/docker"
  chmod 755 "$shared/bin" "$shared/bin/docker"
  cp "$(command -v docker)" "$shared/"
  cp /usr/local/libexec/docker/cli-plugins/docker-* "$shared/bin/" || :
fi &
copying=$!

# shellcheck disable=SC2013 # /proc/mounts escapes blanks
for tree in $(awk '$2 ~ "^/sys" && $4 ~ "^ro," {print $2}' /proc/mounts); do
  mount -o remount,bind,rw "$tree" || :  # a rootless engine cannot change some of them
done
own=$(sed -n 's/^0:://p' /proc/self/cgroup)
if [ -e /sys/fs/cgroup/cgroup.controllers ] && cd "/sys/fs/cgroup$own" && mkdir -p init 2>/dev/null; then
  # A cgroup v2 passes its controllers to children only if it has no processes of its own. The agent's health
  # check may be entering it.
  for _ in $(seq 100); do
    while read -r pid; do echo "$pid" >init/cgroup.procs || :; done <cgroup.procs
    sed 's/[^ ][^ ]*/+&/g' cgroup.controllers >cgroup.subtree_control && break
    sleep 0.02
  done
  set -- --cgroup-parent "${own%/}/docker" "$@"
fi
mount --make-rshared / || :
# If the network has legacy rules, the machine may lack the kernel modules that the nftables backend needs for NAT.
if grep -qs . /proc/net/ip_tables_names || ! iptables -t nat -nL >/dev/null; then
  PATH=/usr/local/sbin/.iptables-legacy:$PATH
fi
if grep -qx 'nameserver 127.0.0.11' /etc/resolv.conf; then
  # Containers cannot reach Docker's resolver on loopback, so the engine would give them a public name server.
  echo 1 >/proc/sys/net/ipv4/conf/default/route_localnet
  for protocol in udp tcp; do
    port=$(awk '$2 ~ /^(0B00007F|7F00000B):/ && $3 ~ /:0000$/ {print substr($2, 10); exit}' /proc/net/$protocol)
    for chain in PREROUTING OUTPUT; do
      iptables -t nat -I $chain -d "$resolver" -p $protocol --dport 53 -j DNAT --to "127.0.0.11:$((0x$port))"
    done
  done
  # Any option replaces the inherited `ndots`, with which the engine would not forward the names of services.
  set -- --dns "$resolver" --dns-opt attempts:2 "$@"
fi
mtu=$(cat /sys/class/net/eth0/mtu || echo 1500)
set -- --mtu "$mtu" --default-network-opt "bridge=com.docker.network.driver.mtu=$mtu" "$@"
cd "$data"
# By default, BuildKit drops the output of a RUN beyond 2 MiB or 200 KiB/s, even in the middle of a secret.
export BUILDKIT_STEP_LOG_MAX_SIZE=268435456 BUILDKIT_STEP_LOG_MAX_SPEED=268435456
# Docker 29 refuses clients that Docker 28 served, such as Testcontainers for Java with API 1.32, and `--link` sets no variables.
export DOCKER_MIN_API_VERSION=1.24 DOCKER_KEEP_DEPRECATED_LEGACY_LINKS_ENV_VARS=1

start() {
  rm -rf empty network plugins swarm volumes "$socket"
  dockerd --config-file /run/engine.json "$@" &
  until [ -S "$socket" ]; do
    kill -0 $! 2>/dev/null || return
    sleep 0.02
  done
  # The request blocks until the engine is ready. Tags of an earlier attempt would hide newer images.
  docker -H "$address" image prune --all --force >/dev/null
}
stop() { kill $! 2>/dev/null || :; wait $! || :; }
discard() { find . -mindepth 1 -maxdepth 1 -exec rm -rf {} +; }

# The containers of an interrupted attempt could restart.
[ -z "$(ls containers 2>/dev/null)" ] || discard
was_used=$(ls)
if ! start "$@"; then
  [ "$was_used" ] || exit 1
  # A stalled machine fails too. The cache is at fault only if the engine starts without it, and then fails on it again.
  stop
  start --data-root "$data/empty" "$@" || exit 1
  stop
  start "$@" || { stop; discard; start "$@"; }
fi
wait "$copying"
chmod 666 "$socket" /var/run/docker.sock
touch "$shared/ready"
wait $!
exit 1
