"""The access log names the API key of each request and contains no secrets; wrong keys are counted."""

from pathlib import Path

import grpc
import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from structlog.testing import capture_logs

from fluvial.base.web.access_log import access_log, observed_logins
from fluvial.base.web.keys import Grant, KeyFile
from fluvial.producers.gateway.grpc_service import grpc_server
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.services.gateway import AccessLogInterceptor
from support.gateway_ingest import HeldPublisher, ingest_service


async def test_requests_are_logged_with_the_name_of_the_key_and_without_secrets(tmp_path: Path) -> None:
    keys, failures = KeyFile(tmp_path / "keys.json"), list[int]()
    key = keys.add("analysts", (), tables=("all-views",))
    login = observed_logins(keys.grant, lambda: failures.append(1))

    async def answer(request: Request) -> PlainTextResponse:
        grant = login(request.headers.get("authorization", ""))
        return PlainTextResponse("hello", 200 if grant else 401)

    app = access_log(Starlette(routes=[Route("/v1/rows", answer)]))
    transport = httpx.ASGITransport(app, client=("203.0.113.7", 5))  # type: ignore[arg-type]
    with capture_logs() as lines:
        async with httpx.AsyncClient(transport=transport, base_url="http://fluvial.example") as client:
            for header in (key, key[:-1] + "~", ""):
                await client.get("/v1/rows?token=secret", headers={"Authorization": header})
    shown = [
        (line["client"], line["key"], line["method"], line["path"], line["status"], line["bytes"]) for line in lines
    ]
    results = (("analysts", 200), ("-", 401), ("-", 401))
    assert shown == [("203.0.113.7", name, "GET", "/v1/rows", status, 5) for name, status in results]
    assert failures == [1]  # a request without a key is no failed login
    assert key not in str(lines)
    assert "secret" not in str(lines)


async def test_grpc_calls_are_logged_with_their_status() -> None:
    login = observed_logins({"Bearer good": Grant("plant-7")}.get, lambda: None)
    server, _ = grpc_server(
        ingest_service(HeldPublisher()), login, window_bytes=1_000, max_message_bytes=1_000,  # type: ignore[arg-type]
        interceptors=[AccessLogInterceptor()],
    )  # fmt: skip
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    request = pb.PublishRequest(topic="iot.readings", readings=pb.SensorReadings())
    with capture_logs() as lines:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = ingest_pb2_grpc.IngestStub(channel)
            with pytest.raises(grpc.aio.AioRpcError, match="Bearer"):
                await stub.Publish(request, metadata=(("authorization", "Bearer bad"),))
            good = (("authorization", "Bearer good"),)
            assert [a.accepted async for a in stub.Stream(iter([request]), metadata=good)] == [0]
    await server.stop(0)
    shown = [(line["key"], line["path"].rpartition("/")[2], line["status"]) for line in lines if "path" in line]
    assert shown == [("-", "Publish", "UNAUTHENTICATED"), ("plant-7", "Stream", "OK")]
