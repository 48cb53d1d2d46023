"""Entry script of the single executable: point the bundled OpenSSL at the system's CA certificates, and run Pistage."""

import os

from pistage.__main__ import main

#: CA bundle paths of Debian and Arch, Red Hat and SUSE, and OpenSSL's default.
BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)

# The launcher's lock stays open in this process. Children started with posix_spawn, such as runc, must not inherit it.
os.set_inheritable(int(os.environ.pop("_PISTAGE_TREE_LOCK")), False)

for variable, paths in (("SSL_CERT_FILE", BUNDLES), ("SSL_CERT_DIR", ("/etc/ssl/certs",))):
    found = next((path for path in paths if os.access(path, os.R_OK)), None)
    if found and variable not in os.environ:
        # `putenv` makes the variable visible to OpenSSL but not in `os.environ`, which steps and git inherit.
        os.putenv(variable, found)

main()
