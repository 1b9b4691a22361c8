"""Authorisation to publish: hashed keys, tokens of one issuer, rate limits."""

import json
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fluvial.base.web.keys import ApiKeyError, Grant, KeyFile, RateLimiter
from fluvial.errors import SettingsError
from fluvial.producers.gateway.auth import authenticator
from fluvial.settings import GatewaySettings


def test_key_is_valid_until_revoked_and_never_stored(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    keys, other_process = KeyFile(path), KeyFile(path)
    key = keys.add("plant-7", ("iot.readings",), "p7/", 100.0)
    assert other_process.grant(key) == Grant("plant-7", ("iot.readings",), "p7/", 100.0)
    assert key not in path.read_text()
    assert key.split("_", 2)[2] not in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    keys.revoke("plant-7")
    assert keys.grant(key) is None
    assert other_process.grant(key) is None
    assert [k.revoked is not None for k in keys.all()] == [True]
    again = keys.add("plant-7", ("iot.readings",))
    assert keys.grant(again) is not None


def test_revocation_is_noticed_even_with_equal_file_times(tmp_path: Path) -> None:
    path, number_again = tmp_path / "keys.json", tmp_path / "number-again"
    gateway, key = KeyFile(path), KeyFile(path).add("plant-7", ("iot.readings",))
    assert gateway.grant(key) is not None
    before = path.stat()
    os.link(path, number_again)
    KeyFile(path).revoke("plant-7")
    # Like a file system that reuses the inode of a deleted file.
    number_again.write_bytes(path.read_bytes())
    os.utime(number_again, ns=(before.st_atime_ns, before.st_mtime_ns))
    number_again.replace(path)
    assert gateway.grant(key) is None


@pytest.mark.parametrize("wrong", ["", "flv_", "flv_00000000_" + "A" * 43, "x" * 100, "flv_zzzzzzzz_" + "A" * 43])
def test_wrong_key_is_rejected(tmp_path: Path, wrong: str) -> None:
    keys = KeyFile(tmp_path / "keys.json")
    assert keys.grant(wrong) is None
    key = keys.add("a", ("t",))
    assert keys.grant(wrong) is None
    assert keys.grant(key[:-1] + ("A" if key[-1] != "A" else "B")) is None


def test_key_expires_and_can_then_be_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, soon = KeyFile(tmp_path / "keys.json"), datetime.now(UTC) + timedelta(seconds=60)
    forever = keys.add("other", ("readings",))
    key = keys.add("plant", ("readings",), expires=soon)
    assert keys.grant(key) == Grant("plant", ("readings",))

    class Later(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> "Later":
            return cls.fromtimestamp(soon.timestamp(), tz)

    monkeypatch.setattr("fluvial.base.web.keys.datetime", Later)
    assert keys.grant(key) is None
    assert keys.grant(forever) is not None
    with pytest.raises(ApiKeyError, match="would already have expired"):
        keys.add("late", ("readings",), expires=soon)
    successor = keys.add("plant", ("readings",))
    keys.revoke("plant")
    assert keys.grant(successor) is None


def test_key_names_are_unique_and_validated(tmp_path: Path) -> None:
    keys = KeyFile(tmp_path / "keys.json")
    keys.add("a", ("t",))
    with pytest.raises(ApiKeyError, match="already"):
        keys.add("a", ("t",))
    with pytest.raises(ApiKeyError, match="not a valid key name"):
        keys.add("a b", ("t",))
    with pytest.raises(ApiKeyError, match="no key nobody"):
        keys.revoke("nobody")


def test_concurrent_additions_and_revocations_are_all_kept(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    for n in range(10):
        KeyFile(path).add(f"old-{n}", ("t",))
    with ThreadPoolExecutor(20) as pool:
        made = [pool.submit(KeyFile(path).add, f"new-{n}", ("t",)) for n in range(10)]
        gone = [pool.submit(KeyFile(path).revoke, f"old-{n}") for n in range(10)]
    keys = KeyFile(path)
    assert all(keys.grant(m.result()) for m in made)
    assert {k.name for k in keys.all() if k.revoked} == {g.result().name for g in gone}


def test_damaged_key_file_rejects_all_keys_with_an_error(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    path.write_text(json.dumps({"keys": [{"id": 1}]}))
    with pytest.raises(ApiKeyError, match="not a valid key file"):
        KeyFile(path).grant("flv_00000000_" + "A" * 43)


def test_unreadable_or_unwritable_key_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "keys.json").mkdir()
    with pytest.raises(ApiKeyError, match="cannot read"):
        KeyFile(tmp_path / "keys.json").grant("flv_00000000_" + "A" * 43)
    (tmp_path / "file").touch()
    with pytest.raises(ApiKeyError, match="cannot change"):
        KeyFile(tmp_path / "file" / "keys.json").add("a", ("t",))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of a file")
def test_key_file_keeps_its_owner_when_root_adds_a_key(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    KeyFile(path).add("a", ("t",))
    os.chown(path, 4711, 4712)
    KeyFile(path).add("b", ("t",))
    assert (path.stat().st_uid, path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)) == (4711, 4712, 0o600)


@pytest.fixture
def issuer(tmp_path: Path) -> tuple[Ed25519PrivateKey, GatewaySettings]:
    private = Ed25519PrivateKey.generate()
    pem = private.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    (tmp_path / "issuer.pem").write_bytes(pem)
    settings = GatewaySettings(
        keys_file=tmp_path / "keys.json",
        jwt_public_key=str(tmp_path / "issuer.pem"),
        jwt_issuer="us",
        jwt_audience="gw",
    )
    return private, settings


def claims(**changed: Any) -> dict[str, Any]:
    soon = datetime.now(UTC) + timedelta(minutes=5)
    whole = {"iss": "us", "aud": "gw", "sub": "d1", "exp": soon, "topics": ["iot.readings"], "prefix": "d1", **changed}
    return {k: v for k, v in whole.items() if v is not None}


def test_token_of_the_issuer_defines_the_grant(
    issuer: tuple[Ed25519PrivateKey, GatewaySettings],
) -> None:
    private, settings = issuer
    authenticate = authenticator(settings)
    token = jwt.encode(claims(), jwt.Key.load(private, "EdDSA"))
    assert authenticate(f"Bearer {token}") == Grant("jwt:d1", ("iot.readings",), "d1")


@pytest.mark.parametrize(
    "changed",
    [{"iss": "them"}, {"aud": "other"}, {"exp": datetime(2020, 1, 1, tzinfo=UTC)}, {"exp": None}, {"sub": None}, {"topics": None},
     {"topics": []}, {"topics": "iot.readings"}, {"prefix": 5}, {"aud": None}],
)  # fmt: skip
def test_token_with_wrong_claims_is_rejected(
    issuer: tuple[Ed25519PrivateKey, GatewaySettings], changed: dict[str, Any]
) -> None:
    private, settings = issuer
    assert authenticator(settings)(f"Bearer {jwt.encode(claims(**changed), jwt.Key.load(private, 'EdDSA'))}") is None


def test_foreign_and_unsigned_tokens_are_rejected(issuer: tuple[Ed25519PrivateKey, GatewaySettings]) -> None:
    _, settings = issuer
    authenticate = authenticator(settings)
    assert authenticate(f"Bearer {jwt.encode(claims(), jwt.Key.load(Ed25519PrivateKey.generate(), 'EdDSA'))}") is None
    assert authenticate(f"Bearer {jwt.encode(claims(), None, 'none')}") is None
    public = Path(settings.jwt_public_key or "").read_text()
    with pytest.raises(jwt.InvalidKeyError):
        jwt.Key.load(public, "HS256")  # the classic confusion; the gateway allows no symmetric algorithm
    assert authenticate("Bearer a.b.c") is None


def test_incomplete_jwt_settings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="must be set together"):
        authenticator(GatewaySettings(jwt_issuer="us"))
    with pytest.raises(SettingsError, match="jwt_public_key"):
        authenticator(GatewaySettings(jwt_issuer="us", jwt_audience="gw", jwt_public_key=str(tmp_path / "none.pem")))


def test_invalid_public_key_is_rejected_at_startup(tmp_path: Path) -> None:
    (tmp_path / "issuer.pem").write_text("-----BEGIN NONSENSE-----")
    settings = GatewaySettings(jwt_public_key=str(tmp_path / "issuer.pem"), jwt_issuer="us", jwt_audience="gw")
    with pytest.raises(SettingsError, match="not a public key"):
        authenticator(settings)


def test_token_bucket_holds_one_second_and_refills() -> None:
    now = [0.0]
    rates = RateLimiter(10.0, lambda: now[0])
    a, b = Grant("a"), Grant("b", events_per_second=1000.0)
    assert rates.wait_seconds(a, 10) == 0.0
    assert rates.wait_seconds(a, 5) == pytest.approx(0.5)
    assert rates.wait_seconds(b, 1000) == 0.0
    now[0] = 0.5
    assert rates.wait_seconds(a, 5) == 0.0
    now[0] = 10.0
    assert rates.wait_seconds(a, 40) == 0.0  # larger than a burst: allowed when the bucket is full …
    now[0] = 12.9
    assert rates.wait_seconds(a, 1) > 0  # … and paid for afterwards
    assert RateLimiter(0.0).wait_seconds(a, 10**9) == 0.0
    assert rates.missing_seconds(b, 10**6) == 0.0
    assert rates.wait_seconds(b, 1000) == 0.0  # the query consumed nothing


def test_gateway_that_needs_no_key_obeys_one_that_is_sent(tmp_path: Path) -> None:
    keys = KeyFile(tmp_path / "keys.json")
    key = keys.add("plant", ("readings",), "p7/")
    authenticate = authenticator(GatewaySettings(auth="none", keys_file=tmp_path / "keys.json"))

    assert authenticate(None) == authenticate("Bearer any-token-of-telegraf") == Grant("anyone")
    assert authenticate(f"Bearer {key}") == Grant("plant", ("readings",), "p7/")
    keys.revoke("plant")
    assert authenticate(f"Bearer {key}") is None
