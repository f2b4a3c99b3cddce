"""An OAuth token function for a broker that accepts unsigned tokens."""

import base64
import json
import time

ISSUED = []


def token(config):
    """`config` is the token's lifetime in seconds."""
    now = int(time.time())
    claims = {"sub": "rollforward", "iat": now, "exp": now + int(config)}
    parts = (
        base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in ({"alg": "none"}, claims)
    )
    ISSUED.append(config)
    return ".".join(parts) + ".", claims["exp"]
