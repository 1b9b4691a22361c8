"""Credentials over HTTP and gRPC: revoked keys, damaged key files, tokens of an issuer."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import httpx
import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fluvial.base.web.keys import KeyFile
from fluvial.producers.gateway.auth import authenticator
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import GatewaySettings
from support.gateway_endpoints import Endpoints, channel, endpoints
from support.gateway_ingest import NOW_MS, reading

EVENTS = "/v1/topics/iot.readings/events"
OK = (200, "OK")
WRONG_KEY = (401, "UNAUTHENTICATED")
NOT_PERMITTED = (403, "PERMISSION_DENIED")
KEYS_UNAVAILABLE = (503, "UNAVAILABLE")


async def status_codes(served: Endpoints, credential: str, topic: str = "iot.readings") -> tuple[int, str]:
    """Return the status codes of HTTP and gRPC for one reading."""
    header = f"Bearer {credential}"
    async with httpx.AsyncClient(headers={"Authorization": header}, timeout=60) as http:
        url = f"http://127.0.0.1:{served.http[1]}/v1/topics/{topic}/events"
        status = (await http.post(url, json=reading(sensor_id="p7/s"))).status_code
    one = pb.SensorReading(sensor_id="p7/s", metric="t", event_time_ms=NOW_MS, value=1.0)
    request = pb.PublishRequest(topic=topic, readings=pb.SensorReadings(events=[one]))
    async with channel(served.grpc) as c:
        try:
            await ingest_pb2_grpc.IngestStub(c).Publish(request, metadata=(("authorization", header),))
        except grpc.aio.AioRpcError as e:
            return status, e.code().name
    return status, "OK"


@pytest.mark.slow
async def test_key_is_valid_until_revoked_and_damaged_key_file_allows_no_access(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keys = KeyFile(tmp_path / "keys.json")
    key = keys.add("plant", ("iot.readings",), "p7/")
    async with endpoints(authenticate=authenticator(GatewaySettings(keys_file=tmp_path / "keys.json"))) as served:
        assert await status_codes(served, key) == OK
        assert await status_codes(served, key, "social.posts") == NOT_PERMITTED
        assert await status_codes(served, key[:-1]) == WRONG_KEY
        keys.revoke("plant")
        assert await status_codes(served, key) == WRONG_KEY
        (tmp_path / "keys.json").write_text("{")
        assert await status_codes(served, key) == KEYS_UNAVAILABLE
    assert len(served.publisher.records) == 2
    assert key not in caplog.text


async def test_token_is_valid_for_its_audience_and_time(tmp_path: Path) -> None:
    private = Ed25519PrivateKey.generate()
    pem = private.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    (tmp_path / "issuer.pem").write_bytes(pem)
    ours = GatewaySettings(
        keys_file=tmp_path / "keys.json",
        jwt_public_key=str(tmp_path / "issuer.pem"),
        jwt_issuer="us",
        jwt_audience="gw",
    )
    now = datetime.now(UTC)
    claims = {"iss": "us", "aud": "gw", "sub": "d", "exp": now + timedelta(minutes=5), "topics": ["iot.readings"]}

    async with endpoints(authenticate=authenticator(ours)) as served:
        for changed, expected in (
            ({}, OK), ({"aud": "other"}, WRONG_KEY), ({"iss": "them"}, WRONG_KEY),
            ({"exp": now - timedelta(minutes=1)}, WRONG_KEY),
            ({"nbf": now + timedelta(minutes=1)}, WRONG_KEY), ({"topics": ["social.posts"]}, NOT_PERMITTED),
        ):  # fmt: skip
            assert (
                await status_codes(served, jwt.encode({**claims, **changed}, jwt.Key.load(private, "EdDSA")))
                == expected
            ), changed
