"""SSRF protection: decides which IP addresses a master may contact for URLs that users supply."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen

Address = IPv4Address | IPv6Address
AddressRange = IPv4Network | IPv6Network


def _ranges(*texts: str) -> tuple[AddressRange, ...]:
    return tuple(ip_network(text) for text in texts)


# The ranges come from IANA's special-purpose address registries. `is_global` is not used because its meaning differs
# between Python versions.
#: This machine, its link-local neighbors, and cloud metadata services. A cluster administrator can only allow these
#: with a range that lies within them, never with a wider range such as 0.0.0.0/0.
_SENSITIVE: Final = (
    ("a loopback address", _ranges("127.0.0.0/8", "::1/128")),
    ("an unspecified address", _ranges("0.0.0.0/8", "::/128")),
    ("a link-local address", _ranges("169.254.0.0/16", "fe80::/10")),
    # IPv4: Alibaba, Azure (WireServer, which has a public address), Oracle. IPv6: AWS (instances and EKS pods), Google,
    # Oracle, Akamai, Scaleway and Alibaba.
    (
        "a cloud metadata address",
        _ranges(
            "100.100.100.200/32",
            "168.63.129.16/32",
            "192.0.0.192/32",
            "fd00:ec2::254/128",
            "fd00:ec2::23/128",
            "fd20:ce::254/128",
            "fd00:c1::a9fe:a9fe/128",
            "fd00:a9fe:a9fe::1/128",
            "fd00:42::42/128",
            "fd00:100::100:200/128",
        ),
    ),
    ("a multicast address", _ranges("224.0.0.0/4", "ff00::/8")),
    ("a broadcast address", _ranges("255.255.255.255/32")),
)
_PRIVATE: Final = (
    ("a private address", _ranges("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7", "fec0::/10")),
    ("a carrier-grade NAT address", _ranges("100.64.0.0/10")),
    (
        "a reserved address",
        _ranges(
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "240.0.0.0/4",
            "2001::/23",
            "2001:db8::/32",
            "2002::/16",
            "3fff::/20",
        ),
    ),
)
_GLOBAL_V6: Final = IPv6Network("2000::/3")
#: IPv6 ranges that embed an IPv4 address in the last 32 bits: mapped (RFC 4291) and translated (RFC 6052, used by
#: DNS64).
_CARRIES_V4: Final = (IPv6Network("::ffff:0:0/96"), IPv6Network("64:ff9b::/96"))
_NUMBER: Final = re.compile(r"(?:0x[0-9a-f]*|[0-9]+)", re.IGNORECASE)


class AddressRules(Frozen, kw_only=False):
    """An allowlist for outgoing requests: all public internet addresses, plus the ranges in `allowed`."""

    allowed: tuple[AddressRange, ...] = ()

    @classmethod
    def of(cls, texts: Iterable[str]) -> AddressRules:
        """Build rules that also allow the given CIDR ranges, such as 10.0.0.0/8.

        Raise a `usage` error for an invalid range.
        """
        ranges = []
        for text in texts:
            try:
                ranges.append(ip_network(text))
            except ValueError:
                raise PistageError(
                    Code.USAGE,
                    f"{text[:60]!r} is not a range of addresses",
                    hint="for example, write 10.0.0.0/8, fd00::/8 or 192.0.2.7/32",
                ) from None
        return cls(tuple(ranges))

    def problem_of(self, address: Address) -> str | None:
        """Return why `address` is forbidden, such as "a loopback address", or None if requests to it are allowed."""
        plain = _unwrapped(address)
        for what, ranges in _SENSITIVE:
            sensitive_range = _range_containing(plain, ranges)
            if sensitive_range is not None:
                return None if self._is_allowed(plain, inside=sensitive_range) else what
        if self._is_allowed(plain):
            return None
        return _why_not_public(plain)

    def problem_among(self, addresses: Sequence[Address]) -> str | None:
        """Return why the first forbidden address in `addresses` is forbidden, or None if all are allowed.

        A host name that resolves to any forbidden address is not trusted, even if it also has allowed addresses.
        """
        for address in addresses:
            problem = self.problem_of(address)
            if problem is not None:
                return problem
        return None

    def _is_allowed(self, address: Address, inside: AddressRange | None = None) -> bool:
        """Return whether one of the allowed ranges contains the address.

        If `inside` is given, wider ranges are ignored. With `inside` 127.0.0.0/8, the allowed range 127.0.0.1/32
        counts, but 0.0.0.0/0 does not.
        """
        prefix_min = 0 if inside is None else inside.prefixlen
        return any(address in allowed and allowed.prefixlen >= prefix_min for allowed in self.allowed)


def literal_in(host: str) -> Address | None:
    """Return the IP address that the host of a URL spells, or None if the host is a name.

    Raise `ValueError` for forms such as 127.1 or 0x7f.0.0.1. Some resolvers interpret these as addresses, each in its
    own way, so they must never reach a resolver.
    """
    plain = host.removeprefix("[").removesuffix("]")
    try:
        return ip_address(plain)
    except ValueError:
        _, _, last_label = plain.removesuffix(".").rpartition(".")
        if ":" in plain or "%" in plain or _NUMBER.fullmatch(last_label):
            raise ValueError(f"{host[:60]!r} is neither a name nor an address") from None
        return None


def _why_not_public(address: Address) -> str | None:
    """Describe a private or reserved address, such as "a private address". Return None for any other."""
    for what, ranges in _PRIVATE:
        if _range_containing(address, ranges) is not None:
            return what
    if isinstance(address, IPv6Address) and address not in _GLOBAL_V6:
        return "a reserved address"
    return None


def _range_containing(address: Address, ranges: Iterable[AddressRange]) -> AddressRange | None:
    return next((one for one in ranges if address.version == one.version and address in one), None)


def _unwrapped(address: Address) -> Address:
    """Return the form of an address that is checked: 10.0.0.1 for ::ffff:10.0.0.1, and fe80::1 for fe80::1%eth0."""
    if isinstance(address, IPv6Address):
        if any(address in wrapper for wrapper in _CARRIES_V4):
            return IPv4Address(int(address) & 0xFFFF_FFFF)
        return IPv6Address(int(address))  # drops the zone ID
    return address
