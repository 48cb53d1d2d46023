"""What the launcher runs: tells the bundled OpenSSL where this machine's certificates are, and starts Pistage."""

import os

from pistage.__main__ import main

#: Those of Debian and Arch, of Red Hat, of SUSE, and OpenSSL's usual name.
BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)

# The launcher's lock stays open here. Children that posix_spawn starts, such as runc, must not get it.
os.set_inheritable(int(os.environ.pop("_PISTAGE_TREE_LOCK")), False)

for variable, paths in (("SSL_CERT_FILE", BUNDLES), ("SSL_CERT_DIR", ("/etc/ssl/certs",))):
    found = next((path for path in paths if os.access(path, os.R_OK)), None)
    if found and variable not in os.environ:
        # OpenSSL sees it. It stays out of `os.environ`, from which steps and git get their variables.
        os.putenv(variable, found)

main()
