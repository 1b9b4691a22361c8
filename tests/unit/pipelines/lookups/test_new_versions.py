"""Versions from files, command lines and requests, and how they are compared with the stored ones."""

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Lookup, Pipeline, Tumbling
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, read_datum
from fluvial.base.output import tabular
from fluvial.base.web.keys import Grant
from fluvial.errors import FluvialError
from fluvial.pipelines.lookups.new_versions import FileRules, parse_version, read_files
from fluvial.pipelines.lookups.preparation import version_privacy
from fluvial.pipelines.lookups.storing import compare_versions
from fluvial.pipelines.lookups.validation import VersionValidator
from fluvial.pipelines.lookups.versions import effective_versions, valid_at, versions_schema
from fluvial.pipelines.plan.row_schemas import version_schema
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, stored_ids
from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import input_files
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.ingest import IngestService
from fluvial.settings import GatewaySettings
from fluvial.stream_apps.plan.graph import Catalog
from support.gateway_ingest import NOW_MS, HeldPublisher
from support.lookups import READINGS, declare

METERS = Lookup("meters", "meter", {"building": "string", "area": "double", "is_active": "boolean"})
SCHEMA = version_schema(METERS)
HEADER = "meter,building,area,is_active,valid_from\n"
EPOCH, MARCH = datetime(1970, 1, 1, tzinfo=UTC), datetime(2026, 3, 1, tzinfo=UTC)
RULES = FileRules(ImportRequest(), 0, NO_PRIVACY_RULES)


def read(path: Path, text: str | None = None, rules: FileRules = RULES) -> pa.Table:
    if text is not None:
        path.write_text(text)
    return read_files(METERS, open_sources(input_files([path]), FileOptions(may_have_units=False)), rules)[0]


def version(meter: str, building: str | None, valid_from: datetime = EPOCH, **more: Any) -> dict[str, Any]:
    fields = {"area": None, "is_active": None, "valid_from": valid_from, "deleted": False}
    return {"meter": meter, "building": building} | fields | more


def test_formats_give_the_same_versions(tmp_path: Path) -> None:
    expected = [version("007", None, area=1.5, is_active=True), version("a", "north", MARCH, is_active=False)]
    pq.write_table(pa.Table.from_pylist(expected), tmp_path / "a.parquet")
    lines = "".join(json.dumps(row, default=datetime.isoformat) + "\n" for row in expected)

    tables = [
        read(tmp_path / "a.csv", HEADER + "a,north,,false,2026-03-01T00:00Z\n007,,1.5,true,\n007,,1.5,true,\n"),
        read(tmp_path / "a.ndjson", lines),
        read(tmp_path / "a.parquet"),
    ]

    assert [table.to_pylist() for table in tables] == [expected] * 3


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEADER + "a,north,1,true,\nb,north,large,true,\n", "line 3: area"),
        (HEADER + "a,north,1,true,\n,north,1,true,\n", "line 3: meter"),
        (HEADER + "a,north,1,true,\nb,north,1,true,soon\n", "line 3: valid_from"),
        (HEADER + "a,north,1,true,\nb,north,1,true,,7,8\nc,north,1,true,\n", "line 3: "),
        (HEADER + "a,north,1,true,\nb,west,1,true,\na,south,1,true,\n", "line 4: meter 'a' has other values in line 2"),
        ("meter,building,area,is_active,deleted\na,north,,,true\n", "line 2: building: a deletion has no fields"),
        ("meter,house,area,is_active\na,north,1,true\n", "has no column building; add --map building=COLUMN"),
        (HEADER, "has no"),
    ],
)
def test_an_invalid_file_is_refused_with_its_line(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        read(tmp_path / "meters.csv", text)


def test_only_what_differs_is_stored(tmp_path: Path) -> None:
    first = read(tmp_path / "a.csv", HEADER + "a,north,,,\nb,north,,,\nc,,,,\n")
    second = read(tmp_path / "b.csv", HEADER + "a,south,,,\nb,north,,,\nb,north,,,2026-03-01T00:00Z\nc,,,,\n")

    changes = compare_versions(METERS, first, second)

    assert changes.versions.to_pylist() == [version("a", "south"), version("b", "north", MARCH)]
    assert (changes.replacing, changes.unchanged) == (1, 2)
    history = pa.concat_tables([first, changes.versions])
    assert len(compare_versions(METERS, history, second).versions) == 0
    assert compare_versions(METERS, history, first).versions.to_pylist() == [version("a", "north")]


@pytest.mark.parametrize("form", ["csv", "json"])
def test_the_history_has_the_end_of_each_version_and_can_be_loaded_again(tmp_path: Path, form: Any) -> None:
    march_ms = int(MARCH.timestamp() * 1000)
    texts = [("a", {"building": "old"}, 0), ("b", {"area": "2"}, 0), ("a", {"deleted": "true"}, march_ms)]
    texts.append(("a", {"building": "north", "is_active": "true"}, 0))
    history = pa.concat_tables(parse_version(METERS, {"meter": key, **t}, ms, NO_PRIVACY_RULES) for key, t, ms in texts)

    versions = effective_versions(METERS, history)

    assert versions.schema == versions_schema(METERS) == effective_versions(METERS, history[:0]).schema
    assert versions.to_pylist() == [
        version("a", "north", is_active=True, valid_to=MARCH),
        version("a", None, MARCH, deleted=True, valid_to=None),
        version("b", None, area=2.0, valid_to=None),
    ]
    assert [valid_at(versions, ms)["meter"].to_pylist() for ms in (-1, march_ms - 1, march_ms)] == [
        [],
        ["a", "b"],
        ["b"],
    ]
    with (tmp_path / f"history.{form}").open("wb") as file:
        tabular.write(versions, form, file)
    assert compare_versions(METERS, history, read(tmp_path / f"history.{form}")).unchanged == 3


def test_a_text_that_does_not_fit_its_field_is_refused() -> None:
    with pytest.raises(FluvialError, match="lookup meters: area"):
        parse_version(METERS, {"meter": "a", "area": "large"}, 0, NO_PRIVACY_RULES)


def test_keys_get_the_pseudonyms_that_events_have(tmp_path: Path) -> None:
    devices = Lookup("devices", "serial", {"building": "string"})
    catalog = Catalog(
        [declare(Pipeline(READINGS, join=devices.on("meter"), key="building", window=Tumbling(60_000), table="t"))]
    )
    gateway = GatewaySettings(pseudonyms=f"{READINGS.name}:meter", pseudonym_keys=tmp_path / "keys")

    stored = parse_version(devices, {"serial": "a"}, 0, version_privacy(gateway, catalog, devices))

    assert stored["serial"].to_pylist() == [stored_ids(gateway, "meter", "a")[1]]


async def post(publisher: HeldPublisher, key: str, name: str = "meters", **request: Any) -> httpx.Response:
    grants: Mapping[str, Grant] = {
        "Bearer registry": Grant("registry", (METERS.topic,), "flat-"),
        "Bearer device": Grant("device", (READINGS.name,)),
    }
    validators = {METERS.topic: VersionValidator(METERS.topic, METERS, 1, StaticSchemas({1: SCHEMA}))}
    limits: Any = {
        "max_in_flight": 100,
        "max_in_flight_bytes": 1 << 20,
        "ack_timeout_seconds": 10,
        "events_per_second": 0,
    }
    ingest = IngestService(publisher, validators, clock_ms=lambda: NOW_MS, **limits)  # type: ignore[arg-type]
    app = http_app(ingest, grants.get, None, max_body_bytes=100_000)  # type: ignore[arg-type]
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway") as client:
        headers = {"Authorization": f"Bearer {key}", **request.pop("headers", {})}
        return await client.post(f"/v1/lookups/{name}/versions", headers=headers, **request)


async def test_the_gateway_stores_valid_versions_under_record_keys_of_their_own() -> None:
    publisher = HeldPublisher()
    versions = [
        {"meter": "flat-1", "building": "north", "is_active": True, "valid_from": "1970-01-01T00:00:00Z"},
        {"meter": "flat-1", "deleted": True},
        {"meter": "flat-1", "area": 3, "valid_from": "2099-01-01T00:00:00Z"},
        {"meter": "shop-1"},
        {"meter": "flat-2", "floor": 1},
        {"meter": "flat-2", "building": "north", "deleted": True},
    ]
    avro = DatumWriter(SCHEMA, 1).write({"meter": "flat-1", "valid_from": 5})
    ndjson = "\n".join(map(json.dumps, versions[:2]))

    answer = (await post(publisher, "registry", json=versions)).json()
    await post(publisher, "registry", content=avro, headers={"Content-Type": "application/avro"})
    await post(publisher, "registry", content=ndjson, headers={"Content-Type": "application/x-ndjson"})

    assert [rejected["reason"] for rejected in answer["rejected"]] == [
        "meter: this API key may only publish flat-…",
        "unknown field floor",
        "building: a deletion has no fields",
    ]
    stored = [read_datum(value or b"", SCHEMA) for _, _, value in publisher.records]
    assert [(one["is_active"], one["deleted"]) for one in stored[:2]] == [(True, False), (None, True)]
    assert stored[4:] == stored[:2]
    assert len({str(one["valid_from"]) for one in stored}) == 4
    assert len({key for _, key, _ in publisher.records}) == 6


@pytest.mark.parametrize(("key", "status"), [("unknown", 401), ("device", 403)])
async def test_the_gateway_needs_a_key_for_the_lookup(key: str, status: int) -> None:
    publisher = HeldPublisher()

    answer = await post(publisher, key, json={"meter": "flat-1"})

    assert (answer.status_code, publisher.records) == (status, [])
