"""A firing alert has the view's row: in its record, in the webhook's body, and for an erasure to find."""

import json
from types import SimpleNamespace

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, load_schema
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.operations.erase.topics import RecordMatcher, Subject, searched_topics
from fluvial.serving.alerts.delivery import DEAD_LETTERS, alert_dead_letter
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC, ROW_HEADER
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.alert_rows import MAX_ROW_BYTES
from fluvial.stream_apps.worker.encoding import _encode_alerts
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.testing.memory import PARTITIONS
from support.epoch_cluster import Cluster
from support.view_values import VALUES

TABLE = "CREATE TABLE tanks (id INT PRIMARY KEY, site VARCHAR, level INT);"
BY_SITE = "WITH (alert = true, key = 'site') AS SELECT site, id AS tank, level FROM tanks WHERE level < 5"


def declare(view):
    return Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW low {view}")


class AlertCluster(Cluster):
    """Keeps the records of its alerts."""

    def __init__(self, view):
        self.records = []
        super().__init__(declare(view))

    def _write_alerts(self, output):
        for alerts in output.alerts:
            self.records += _encode_alerts(alerts, self.deployment.writers).records

    def end_epoch(self, *tanks):
        """Let an epoch end before the alerts have begun, and continue from checkpoints."""
        self.publish_events("tanks", tanks)
        self._append_copies(self.prepare_barrier("low"))
        self.read_logs()
        for place in self._stages:
            self.restart(place)

    def list_rows(self, *tanks):
        self.publish_events("tanks", tanks)
        self.run()
        return [json.loads(dict(record.headers).get(ROW_HEADER, "null")) for record in self.records]


def test_only_a_firing_alert_has_a_row():
    cluster = AlertCluster(BY_SITE)
    row = {"site": 'a"\n<b>', "tank": 1, "level": 2}
    assert cluster.list_rows({"id": 1, "site": row["site"], "level": 2}) == [row]
    assert cluster.list_rows({"id": 1, "site": row["site"], "level": 3}) == [row]
    assert cluster.list_rows({"id": 1, "site": row["site"], "level": 9}) == [row, None]


def test_values_are_those_of_the_api():
    columns = """level / 0 AS ratio, level::DECIMAL(30, 2) AS exact, [level, NULL] AS list, '\\xFF'::BLOB AS bytes,
        TIMESTAMPTZ '2026-03-01 10:00:00.000001+00' + to_days(level) AS seen"""
    cluster = AlertCluster(f"WITH (alert = true, key = 'id') AS SELECT id, {columns} FROM tanks")
    cluster.list_rows({"id": 1, "level": 2})
    [(_, row)] = cluster.records[0].headers
    assert (
        row == b'{"id":1,"ratio":null,"exact":2.00,"list":[2,null],"bytes":"ff","seen":"2026-03-03T10:00:00.000001Z"}'
    )


def test_no_value_stops_an_alert():
    columns = [
        f"CASE id {' '.join(f'WHEN {row} THEN ({value})::{kind}' for row, value in enumerate(values))} END AS c{number}"
        for number, (kind, values) in enumerate(VALUES.items())
        if kind != "VARCHAR"
    ]
    cluster = AlertCluster(f"WITH (alert = true, key = 'id') AS SELECT id, {', '.join(columns)} FROM tanks")
    assert sorted(row["id"] for row in cluster.list_rows(*({"id": number} for number in range(6)))) == [*range(6)]


def test_alert_with_a_large_row_fires_without_it():
    cluster = AlertCluster("WITH (alert = true) AS FROM tanks")
    assert cluster.list_rows({"id": 1, "site": "x" * MAX_ROW_BYTES}) == [None]


def test_row_that_has_left_before_the_alerts_begin_is_reported():
    cluster = AlertCluster(BY_SITE)
    cluster.end_epoch({"id": 1, "site": "a", "level": 1})
    cluster.end_epoch({"id": 1, "site": "a", "level": 9})
    assert cluster.list_rows() == [{"site": "a", "tank": 1, "level": 1}, None]


def test_erased_row_is_not_reported_for_the_alert_that_it_has_shared():
    cluster = AlertCluster(BY_SITE)
    cluster.end_epoch({"id": 1, "site": "a", "level": 1})
    cluster.end_epoch({"id": 2, "site": "a", "level": 1})
    plan = cluster.deployment.plans["tanks"]
    marks = [ErasureMark.of("id", ["2"]).as_record(plan, partition) for partition in range(PARTITIONS)]
    cluster._append_copies([EncodedRecords("tanks", marks)])
    cluster.end_epoch()
    cluster.end_epoch({"id": 1, "site": "a", "level": 9})
    assert cluster.list_rows() == [{"site": "a", "tank": 1, "level": 1}, None]


@pytest.mark.parametrize("topic", [ALERTS_TOPIC, DEAD_LETTERS])
@pytest.mark.parametrize(("erased", "is_found"), [("17", True), ("1", False)])
def test_erasure_finds_an_id_that_only_the_row_has(topic, erased, is_found):
    cluster = AlertCluster(BY_SITE)
    cluster.list_rows({"id": 17, "site": "a", "level": 1})
    [alert] = cluster.records
    record = PlainRecord(0, 0, alert.key, alert.value, alert.headers)
    schemas = {int.from_bytes(alert.value[1:5]): load_schema(ALERT), 999: load_schema(DEAD_LETTER)}
    if topic == DEAD_LETTERS:
        place = {"topic": ALERTS_TOPIC, "partition": 0, "offset": 0, "timestamp": 0}
        rejected = SimpleNamespace(key=alert.key, value=alert.value, headers=alert.headers, **place)
        record = PlainRecord(
            0, 0, alert.key, DatumWriter(schemas[999], 999).write(alert_dead_letter(rejected, "write", ""))
        )
    catalog = Catalog([declare(BY_SITE)])
    [searched] = [one for one in searched_topics(catalog, "id") if one.name == topic]
    matcher = RecordMatcher(searched, Subject("id", frozenset([erased])), catalog.views, StaticSchemas(schemas))
    assert matcher.in_records(columns_of(topic, 0, [record], 1)).tolist() == [is_found]
