"""Public keys of a JWT issuer that replaces them: key sets by id, from a file or a URL."""

import json
import os
from pathlib import Path
from typing import Any

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fluvial.errors import SettingsError
from fluvial.producers.gateway.auth import IssuerKeys, authenticator, parse_keys
from fluvial.settings import GatewaySettings
from support.transport import eventually

URL = "https://issuer.example/jwks.json"


def key_set(**keys: Any) -> bytes:
    """Return the public keys by id, as a JSON Web Key Set."""
    algorithms = {
        k: jwt.get_algorithm_by_name("EdDSA" if isinstance(v, Ed25519PrivateKey) else "ES256") for k, v in keys.items()
    }
    listed = [{**json.loads(algorithms[k].to_jwk(v.public_key())), "kid": k} for k, v in keys.items()]
    return json.dumps({"keys": [*listed, {"kty": "oct", "k": "c2VjcmV0", "kid": "shared"}, {"kty": "new"}, 5]}).encode()


def test_token_is_checked_with_the_key_it_names_and_new_keys_are_read_at_once(tmp_path: Path) -> None:
    first, second = Ed25519PrivateKey.generate(), generate_private_key(SECP256R1())
    file = tmp_path / "jwks.json"
    file.write_bytes(key_set(one=first))
    authenticate = authenticator(GatewaySettings(jwt_public_key=str(file), jwt_issuer="us", jwt_audience="gw"))

    def accepted(private: Any, algorithm: str, kid: str | None, age: int = 0) -> bool:
        import time

        claims = {"iss": "us", "aud": "gw", "sub": "d", "exp": time.time() + 60 - age, "topics": ["t"]}
        token = jwt.encode(claims, jwt.Key.load(private, algorithm), headers={"kid": kid} if kid else None)
        return authenticate(f"Bearer {token}") is not None

    assert accepted(first, "EdDSA", "one")
    assert accepted(first, "EdDSA", None)
    assert accepted(first, "EdDSA", "one", age=75)  # expired 15 s ago: clocks may differ
    assert not accepted(first, "EdDSA", "one", age=120)
    assert not accepted(second, "ES256", "two")
    assert not accepted(second, "ES256", "one")
    new = tmp_path / "new"
    new.write_bytes(key_set(one=first, two=second))
    os.replace(new, file)
    assert accepted(second, "ES256", "two")
    assert accepted(first, "EdDSA", "one")
    assert not accepted(first, "EdDSA", "two")
    file.write_text("damaged")
    assert accepted(first, "EdDSA", "one")


async def test_url_is_read_again_for_new_keys_and_its_failures_are_tolerated() -> None:
    one, two, now = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate(), [0.0]
    answers: list[bytes | Exception] = [
        httpx.ConnectError("down"),
        key_set(one=one),
        httpx.ConnectError("down"),
        key_set(two=two),
    ]

    def fetch(url: str) -> bytes:
        assert url == URL
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    keys = IssuerKeys(URL, fetch, lambda: now[0])
    assert keys.find("one") is None
    assert len(answers) == 3  # not for every unknown key
    now[0] = 31.0
    await eventually(lambda: keys.find("one") is not None)
    now[0] = 332.0
    assert keys.find("one") is not None
    await eventually(lambda: len(answers) == 1)
    assert keys.find("one") is not None
    now[0] = 700.0
    await eventually(lambda: keys.find("two") is not None)
    assert keys.find("one") is None


def test_unusable_keys_are_rejected() -> None:
    for content in (b"{}", b'{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}', b'{"keys": 5}', b"{", b"\xff", b"x"):
        with pytest.raises(ValueError, match=r"key|decode|Expecting"):
            parse_keys(content)
    with pytest.raises(SettingsError, match="https"):
        IssuerKeys("http://issuer.example/jwks.json")
