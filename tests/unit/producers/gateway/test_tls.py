"""Mutual TLS over HTTP and gRPC: clients without a certificate of the authority cannot connect."""

import asyncio
import json
import os
import ssl
from asyncio.subprocess import PIPE
from pathlib import Path

import grpc
import httpx
import pytest

from fluvial.client import AsyncClient
from fluvial.errors import SettingsError
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.services.gateway import _check
from fluvial.settings import GatewaySettings
from support.gateway_endpoints import Authority, channel, endpoints
from support.gateway_ingest import NOW_MS, reading
from support.programs import FLUVIAL

pytestmark = pytest.mark.slow

EVENTS = "/v1/topics/iot.readings/events"
KEY = (("authorization", "Bearer all"),)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def settings(authority: Authority) -> GatewaySettings:
    certificate, key = authority.signed("gateway")
    return GatewaySettings(
        tls_cert=certificate, tls_key=key, tls_client_ca=authority.ca, http_url="https://127.0.0.1:1"
    )


def context(authority: Authority, pair: tuple[Path, Path] | None) -> ssl.SSLContext:
    tls_context = ssl.create_default_context(cafile=str(authority.ca))
    if pair:
        tls_context.load_cert_chain(*pair)
    return tls_context


async def test_http_accepts_only_clients_with_a_valid_certificate(
    authority: Authority, settings: GatewaySettings, tmp_path: Path
) -> None:
    (tmp_path / "other").mkdir()
    stranger = Authority(tmp_path / "other").signed("stranger")
    async with endpoints(settings) as served:
        url = f"https://127.0.0.1:{served.http[1]}{EVENTS}"
        for pair in (None, stranger):
            async with httpx.AsyncClient(verify=context(authority, pair)) as http:
                with pytest.raises((httpx.ReadError, httpx.ConnectError, httpx.RemoteProtocolError)):
                    await http.post(url, json=reading(), headers=dict(KEY))
        assert served.publisher.records == []
        async with httpx.AsyncClient(verify=context(authority, authority.signed("plant"))) as http:
            assert (await http.post(url, json=reading(), headers=dict(KEY))).json() == {"accepted": 1, "rejected": []}
            assert (await http.post(url, json=reading())).status_code == 401  # a key is still required
        with pytest.raises(httpx.HTTPError):
            async with httpx.AsyncClient() as http:
                await http.post(url.replace("https", "http"), json=reading())


async def test_fluvial_clients_can_use_a_certificate(
    authority: Authority, settings: GatewaySettings, tmp_path: Path
) -> None:
    certificate, key = authority.signed("device")
    (tmp_path / "both.pem").write_bytes(certificate.read_bytes() + key.read_bytes())
    async with endpoints(settings) as served:
        url, buffer = f"https://127.0.0.1:{served.http[1]}", tmp_path / "b.db"
        tls = context(authority, (certificate, key))
        async with AsyncClient(url, key="all", topic="iot.readings", buffer=buffer, batch_seconds=0.01, tls=tls) as c:
            await c.send(reading())
            assert await c.flush(30)
        process = await asyncio.create_subprocess_exec(
            FLUVIAL, "push", "iot.readings", "--gateway", url, "--ca", str(authority.ca), "--cert", str(tmp_path / "both.pem"),
            "--buffer", str(buffer), stdin=PIPE, stderr=PIPE, env={**os.environ, "FLUVIAL_KEY": "all"},
        )  # fmt: skip
        _, output = await asyncio.wait_for(process.communicate(json.dumps(reading()).encode()), 60)
        assert b"1 acknowledged" in output, output
        assert len(served.publisher.records) == 2


async def test_grpc_accepts_only_clients_with_a_valid_certificate(
    authority: Authority, settings: GatewaySettings
) -> None:
    one = pb.SensorReading(sensor_id="s", metric="t", event_time_ms=NOW_MS, value=1.0)
    request = pb.PublishRequest(topic="iot.readings", readings=pb.SensorReadings(events=[one]))
    certificate, key = authority.signed("plant")
    async with endpoints(settings) as served:
        async with channel(served.grpc, root=authority.ca) as c:
            with pytest.raises(grpc.aio.AioRpcError) as e:
                await ingest_pb2_grpc.IngestStub(c).Publish(request, metadata=KEY)
        assert e.value.code() == grpc.StatusCode.UNAVAILABLE
        async with channel(served.grpc, root=authority.ca, chain=certificate, key=key) as c:
            stub = ingest_pb2_grpc.IngestStub(c)
            assert (await stub.Publish(request, metadata=KEY)).accepted == 1
            with pytest.raises(grpc.aio.AioRpcError) as e:
                await stub.Publish(request)
        assert e.value.code() == grpc.StatusCode.UNAUTHENTICATED


def test_invalid_certificates_are_reported_at_startup(
    authority: Authority, settings: GatewaySettings, tmp_path: Path
) -> None:
    _check(settings)
    _, other = authority.signed("other")
    (tmp_path / "nonsense.pem").write_text("-----BEGIN NONSENSE-----")
    for wrong in (
        {"tls_key": other}, {"tls_key": tmp_path / "none.pem"}, {"tls_client_ca": tmp_path / "nonsense.pem"},
        {"tls_cert": tmp_path / "nonsense.pem"},
    ):  # fmt: skip
        with pytest.raises(SettingsError, match="cannot be used"):
            _check(settings.model_copy(update=wrong))
