"""Creates throwaway certificates and tokens for the deployed configurations."""

import base64
import hmac
import json
import subprocess
from pathlib import Path
from typing import NamedTuple

from . import BenchError


class Certificate(NamedTuple):
    """The PEM files of a certificate, its private key, and the CA that issued it."""

    cert_file: Path
    key_file: Path
    ca_file: Path


def issue_certificate(folder, addresses):
    """Creates a CA, and one certificate that covers all of `addresses`."""
    ca_key_file = folder / "ca.key"
    issued = Certificate(folder / "node.pem", folder / "node.key", folder / "ca.pem")
    # Ignore the system's OpenSSL configuration, which adds its own extensions.
    request = ["openssl", "req", "-config", "/dev/null", "-x509", "-days", "1", "-nodes"]
    request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    ca = ["-subj", "/CN=peerbench CA", "-keyout", ca_key_file, "-out", issued.ca_file]
    ca += ["-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=keyCertSign"]
    node = ["-subj", "/CN=peerbench", "-keyout", issued.key_file, "-out", issued.cert_file]
    node += ["-CA", issued.ca_file, "-CAkey", ca_key_file]
    node += ["-addext", f"subjectAltName=DNS:peerbench,{','.join(f'IP:{address.host}' for address in addresses)}"]
    for arguments in (ca, node):
        result = subprocess.run(request + arguments, capture_output=True, text=True, check=False)
        if result.returncode:
            raise BenchError(f"cannot create a certificate, which requires OpenSSL 3:\n{result.stderr}")
    return issued


def sign_jwt(secret, claims):
    """Returns an HS256 token."""
    parts = [_base64url(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims)]
    signature = hmac.digest(secret.encode(), ".".join(parts).encode(), "sha256")
    return ".".join([*parts, _base64url(signature)])


def _base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
