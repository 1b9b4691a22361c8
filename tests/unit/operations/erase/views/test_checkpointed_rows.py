"""An erasure finds an id in any column, and names the stored rows that it cannot reach."""

from types import SimpleNamespace

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.operations.erase import Erasure, ErasureError
from fluvial.operations.erase.topics import RecordMatcher, Subject, searched_topics
from fluvial.operations.erase.views import checkpointed_rows
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, seed_name
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.tables.history import Period, TableHistory
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE_HISTORY
from fluvial.testing.memory import Deployment

WHOLE = TableHistory({"email": "VARCHAR"}, (Period(("email", "id")),)).to_json()
PARTIAL = TableHistory({"email": "VARCHAR"}, (Period(("id",)), Period(("email", "id")))).to_json()


def declare(column: str) -> Catalog:
    sql = f"CREATE TABLE t (id VARCHAR PRIMARY KEY, {column}); CREATE MATERIALIZED VIEW v AS SELECT id FROM t"
    return Catalog([Declaration.from_sql(sql)])


@pytest.mark.parametrize(
    ("topic", "components", "places"),
    [
        ("t", {"table:t": {"history": WHOLE}, "v": {SHARES: "table:t"}}, []),
        ("t", {"v": {SOURCE_HISTORY: WHOLE}}, []),
        ("t", {"table:t": {"history": PARTIAL}}, ["rows of table t that were stored without their email"]),
        ("t", {"v": {SOURCE_HISTORY: PARTIAL}}, ["view v, which has rows of t without their email"]),
        ("t", {"v": {}}, ["view v, which has rows of t without their email"]),
        ("t", {"absent": {SOURCE_HISTORY: WHOLE}}, ["files of table t that view absent keeps"]),
        ("u", {"table:u": {"history": WHOLE}}, ["table u, which is not declared"]),
        ("t.fluvial-tasks.1", {"table:t": {"history": WHOLE}}, ["files of table t from before a resize"]),
        (seed_name("t.fluvial-tasks.1", 1), {}, ["files of table t with which a rebuild begins"]),
        (seed_name("t", 1), {}, ["files of table t with which a rebuild begins"]),
    ],
)
def test_rows_that_remain_are_listed(topic, components, places, monkeypatch):
    newest = SimpleNamespace(manifest=Manifest(1, {"components": components}, {}))
    checkpoints = SimpleNamespace(place=StateId(topic, 0, 0), complete=lambda: [newest])
    monkeypatch.setattr(checkpointed_rows, "read_all_checkpoints", lambda settings: [checkpoints])
    monkeypatch.setattr(checkpointed_rows, "read_deployment", lambda settings: DeploymentRecord())
    catalog = declare("email VARCHAR")
    stored = checkpointed_rows.CheckpointedRows(Settings(), catalog, "email")
    stored.read_checkpoints()

    remaining = [*stored.list_unreached(catalog.tables["t"], catalog.views), *stored.list_undeclared()]

    assert [one.place for one in remaining] == places


@pytest.mark.parametrize(
    ("sql_type", "values"),
    [("VARCHAR", ["17", "1"]), ("INTEGER", [17, 1]), ("UBIGINT", [17, 1]), ("VARCHAR[]", [["1", "17"], ["1"]])],
)
def test_records_are_found_by_a_column_also_after_it_was_removed(sql_type, values):
    writer = Deployment(declare(f"person {sql_type}"))
    events = writer.encode_events("t", [{"id": "a", "person": value} for value in (*values, None)])
    payloads = [*(event.value for event in events), b"garbage"]
    records = columns_of("t", 0, [PlainRecord(offset, 0, b"a", value) for offset, value in enumerate(payloads)], 4)
    schemas = StaticSchemas({writer.ids["t"]: writer.schemas["t"]})
    for catalog in (writer.catalog, declare("other INTEGER")):
        [topic] = [one for one in searched_topics(catalog, "person", {"t": sql_type}) if one.name == "t"]
        matcher = RecordMatcher(topic, Subject("person", frozenset({"17"})), (), schemas)
        assert matcher.in_records(records).tolist() == [True, False, False, False]


def test_a_column_that_cannot_have_ids_is_refused():
    with pytest.raises(ErasureError, match="column price has the type DOUBLE"):
        Erasure(Settings(), declare("price DOUBLE"), "price", "1")
