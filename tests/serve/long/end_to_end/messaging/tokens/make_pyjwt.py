"""Prints pyjwt.json, which contains keys and one token for alice per signing algorithm.

Requires `pip install pyjwt cryptography`.
"""

import json
import secrets

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

secret = secrets.token_hex(32)
keys = [
    (secret, ["HS256", "HS384", "HS512"]),
    (rsa.generate_private_key(65537, 2048), ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"]),
    (ec.generate_private_key(ec.SECP256R1()), ["ES256"]),
    (ec.generate_private_key(ec.SECP384R1()), ["ES384"]),
    (ec.generate_private_key(ec.SECP521R1()), ["ES512"]),
    (ed25519.Ed25519PrivateKey.generate(), ["EdDSA"]),
]
pem, jwks, tokens = "", [], {}
for key, algorithms in keys:
    public = key if key is secret else key.public_key()
    if key is not secret:
        pem += public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    kid = algorithms[0]
    jwks.append({"kid": kid, **jwt.get_algorithm_by_name(kid).to_jwk(public, as_dict=True)})
    for algorithm in algorithms:
        tokens[algorithm] = jwt.encode({"sub": "alice"}, key, algorithm, headers={"kid": kid})
print(json.dumps({"secret": secret, "pem": pem, "jwks": {"keys": jwks}, "tokens": tokens}, indent=2))
