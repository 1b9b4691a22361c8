"""The OpenAPI document is valid and complete; schemathesis verifies it against the responses."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from fluvial.serving.api.app import api_app
from fluvial.serving.api.formats import MEDIA_TYPES
from fluvial.serving.api.statements import StatementRunner
from support.api import FakeReader, api_client, create_api, minute, served
from support.sql_tables import MemoryStore, memory_database, random_rows

POOL = ThreadPoolExecutor(2)
ROWS = {"sensor_minute": [minute("s1", i) for i in range(10)]}
API_PARTS = create_api(FakeReader(ROWS), pool=POOL, status=lambda: {"topics": []})
APP = api_app(API_PARTS)


@pytest.fixture(scope="module")
def schema() -> Any:
    import schemathesis

    API_PARTS.sql = StatementRunner(memory_database(MemoryStore(random_rows())))
    yield schemathesis.openapi.from_asgi("/v1/openapi.json", APP).exclude(path="/v1/live")
    API_PARTS.sql.close()


async def document() -> dict[str, Any]:
    async with api_client(APP) as http:
        found: dict[str, Any] = (await http.get("/v1/openapi.json")).json()
        return found


async def test_document_is_valid_openapi_3_1() -> None:
    found = await document()
    assert found["openapi"].startswith("3.1")
    OpenAPIV31SpecValidator(found).validate()


async def test_all_routes_and_problems_are_documented() -> None:
    found = await document()
    assert set(found["paths"]) == {
        "/v1/declaration",
        "/v1/tables",
        "/v1/series",
        "/v1/query",
        "/v1/sql",
        "/v1/live",
        "/v1/status",
        "/v1/alerts",
    }
    for operation in (operation for path in found["paths"].values() for operation in path.values()):
        assert {"200", "400", "401", "403", "429", "503"} <= set(operation["responses"])
        assert "422" not in operation["responses"]
        assert operation["summary"]
        assert "security" not in operation
        for status, answer in operation["responses"].items():
            if status >= "400":
                assert list(answer["content"]) == ["application/problem+json"]
    query = found["paths"]["/v1/query"]["get"]
    forms = {form.partition(";")[0] for form in MEDIA_TYPES.values()}
    assert set(query["responses"]["200"]["content"]) == forms
    assert [p["name"] for p in query["parameters"] if p["required"]] == ["table"]
    assert all(p["description"] for p in query["parameters"])


async def test_authentication_is_documented() -> None:
    async with served(FakeReader(), grants=lambda key: None) as http:
        found = (await http.get("/v1/openapi.json")).json()
    assert all(o["security"] == [{"HTTPBearer": []}] for path in found["paths"].values() for o in path.values())
    assert found["components"]["securitySchemes"]["HTTPBearer"]["scheme"] == "bearer"


async def test_html_documentation_has_no_scripts_or_external_resources() -> None:
    async with served(FakeReader()) as http:
        page = await http.get("/v1/docs")
    assert page.headers["content-type"].startswith("text/html")
    assert "script" not in page.text
    assert "https://" not in page.text
    assert "default-src 'none'" in page.headers["content-security-policy"]
    assert "max_points" in page.text
    assert "expired-cursor" in page.text


@pytest.mark.slow
@pytest.mark.extended
def test_responses_match_the_document(schema: Any) -> None:
    from support.openapi import API, Case, check_operations

    def check(case: Case) -> None:
        response = case.call()
        case.validate_response(response, checks=API)
        assert response.status_code not in (500, 503)

    check_operations(schema, check, examples=25)


@pytest.fixture(scope="module", autouse=True)
def _closed() -> Any:
    yield
    POOL.shutdown()
