"""The token server of a secured local cluster: ``python -m fluvial.operations.cluster.tokens FOLDER PORT``.

It issues tokens for client id and client secret (OAuth 2.0, RFC 6749, section 4.4). Every user of the cluster is a client.
"""

import base64
import binascii
import hmac
import sys
from datetime import timedelta
from pathlib import Path
from urllib.parse import parse_qs, unquote_plus

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from fluvial.operations.cluster.security import BROKER, HOST, USERS, Security

LIFETIME = timedelta(minutes=5)


def token_app(security: Security) -> Starlette:
    """Return the server's application, which responds to ``POST /token``."""

    async def token(request: Request) -> JSONResponse:
        if parse_qs((await request.body()).decode(errors="replace")).get("grant_type") != ["client_credentials"]:
            return JSONResponse({"error": "unsupported_grant_type"}, 400)
        user = _authenticated(request.headers.get("Authorization", ""), security)
        if user is None:
            return JSONResponse({"error": "invalid_client"}, 401, {"WWW-Authenticate": "Basic"})
        seconds = int(LIFETIME.total_seconds())
        issued = {"access_token": security.token(user, LIFETIME), "token_type": "Bearer", "expires_in": seconds}
        return JSONResponse(issued, headers={"Cache-Control": "no-store"})

    return Starlette(routes=[Route("/token", token, methods=["POST"])])


def _authenticated(authorization: str, security: Security) -> str | None:
    """Return the user of an Authorization header with user and password; None if they are wrong."""
    try:
        client, _, secret = base64.b64decode(authorization.removeprefix("Basic ")).decode().partition(":")
    except binascii.Error, UnicodeDecodeError:
        return None
    user = unquote_plus(client)
    known = user in USERS and hmac.compare_digest(unquote_plus(secret).encode(), security.password(user).encode())
    return user if known else None


if __name__ == "__main__":
    found = Security(Path(sys.argv[1]))
    uvicorn.run(
        token_app(found), host=HOST, port=int(sys.argv[2]), ssl_certfile=found.certificate(BROKER), log_level="warning"
    )
