"""Builds a master's TLS certificates from a cluster key."""

from pathlib import Path

from pistage.config.services import MasterConfig
from pistage.master.tls.certificates import MasterCertificates


def certificates(key_file: Path, **more: object) -> MasterCertificates:
    return MasterCertificates(MasterConfig(cluster_key_file=key_file, tls="on", **more), "https://10.0.0.1:8470")
