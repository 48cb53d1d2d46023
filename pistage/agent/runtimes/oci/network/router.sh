#!/bin/sh -e
# Sets up the router's namespace. router.py sets the variables: its address, its subnet and the outbound table.
# A new namespace inherits the machine's sysctls, so every relevant one is set. `rp_filter` drops packets with spoofed
# source addresses.

: "${router:?}" "${subnet:?}" "${out:?}"
mount -t tmpfs -o mode=755 pistage /run
mkdir /run/netns
(
  cd /proc/sys/net
  for name in rp_filter route_localnet accept_local accept_source_route arp_ignore arp_filter proxy_arp; do
    echo 0 >ipv4/conf/all/$name
    echo 0 >ipv4/conf/default/$name
  done
  echo 1 >ipv4/conf/default/rp_filter
  echo 1 >ipv4/ip_forward
  [ ! -d ipv6 ] || echo 1 >ipv6/conf/default/disable_ipv6
)
ip -batch - <<END
link set lo up
address add $router/32 dev lo
rule add priority 200 iif lo lookup main
rule add priority 200 iif tap0 lookup main
rule add priority 300 lookup $out
rule add priority 400 unreachable
route add unreachable $subnet table $out
route add unreachable 169.254.0.0/16 table $out
END
