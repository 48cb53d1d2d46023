"""Compares the addresses that SSRF protection blocks with those that Python's `ipaddress` considers private."""

import random
from ipaddress import IPv4Address, ip_network

from pistage.core.ssrf import AddressRules

NONE = AddressRules()


def test_every_address_that_python_considers_private_is_blocked() -> None:
    rng = random.Random(7)
    inside = [ip_network(text) for text in ("10.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "fe80::/10", "fc00::/7")]
    for _ in range(20_000):
        network = rng.choice(inside)
        address = network[rng.randrange(network.num_addresses)]
        assert NONE.problem_of(address) is not None
        other = IPv4Address(rng.getrandbits(32))
        if other.is_private or other.is_loopback or other.is_link_local or other.is_multicast or other.is_unspecified:
            assert NONE.problem_of(other) is not None, other
        elif NONE.problem_of(other) is not None:
            assert not other.is_global or other in ip_network("192.88.99.0/24") or str(other) == "192.0.0.192", other
