"""The gateway's OpenAPI document is correct: schemathesis sends valid and invalid requests."""

from typing import Any

import pytest

from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.http_app import http_app
from support.gateway_ingest import HeldPublisher, ingest_service

pytestmark = pytest.mark.slow

GRANTS = {"Bearer all": Grant("all"), "Bearer readings": Grant("readings", ("iot.readings",))}
EVENTS = "/v1/topics/{topic}/events"


@pytest.fixture(scope="module")
def schema() -> Any:
    import schemathesis

    async def ready() -> str | None:
        return None

    app = http_app(ingest_service(HeldPublisher()), GRANTS.get, ready, max_body_bytes=100_000)  # type: ignore[arg-type]
    return schemathesis.openapi.from_asgi("/openapi.json", app)


@pytest.mark.extended
def test_responses_match_the_document(schema: Any) -> None:
    from support.openapi import GATEWAY, Case, check_operations

    def check(case: Case) -> None:
        answer = case.call(headers={"Authorization": "Bearer all"})
        case.validate_response(answer, checks=GATEWAY)
        assert answer.status_code not in (500, 503)

    check_operations(schema, check, examples=15)


@pytest.mark.extended
def test_wrong_key_gets_only_401(schema: Any) -> None:
    from support.openapi import RESPONSE, Case, check_operations

    def check(case: Case) -> None:
        answer = case.call(headers={"Authorization": "Bearer unknown"})
        case.validate_response(answer, checks=RESPONSE)
        assert answer.status_code in (401, 405)

    check_operations(schema.include(path=EVENTS), check, examples=15)


@pytest.mark.extended
def test_events_of_a_topic_are_accepted_or_rejected_with_reason(schema: Any) -> None:
    from support.openapi import GATEWAY, Case, check_operations

    def check(case: Case) -> None:
        case.path_parameters = {"topic": "iot.readings"}
        answer = case.call(headers={"Authorization": "Bearer all"})
        case.validate_response(answer, checks=GATEWAY)
        assert answer.status_code not in (404, 500, 503)
        if answer.status_code == 200:
            found = answer.json()
            assert found["accepted"] > 0 or found["rejected"] == []

    check_operations(schema.include(path=EVENTS), check, examples=15)
