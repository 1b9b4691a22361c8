"""Resolves the alerts of rules that are no longer declared, which no worker will ever do.

Nothing records that this is due: each plan finds it in the alerts themselves. So an interrupted `fluvial apply` loses nothing.
Without any rule, no sink reads the topic of alerts. So its unwritten records count too, and resolutions are written here.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import DatumReader, DatumWriter, load_schema
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.strings import joined
from fluvial.base.formats.parsing.timestamps import bucket_from_ms
from fluvial.base.formats.row_versions import generation_of, offset_of, version_of
from fluvial.base.query.plain_rows import plain_table
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.erased import read_erased
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.base.transport.ranges import read_range
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.changes import Change
from fluvial.serving.alerts.stored import TABLE, list_alert_ranges, read_batches_of_rule
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC, FIRING
from fluvial.stream_apps.plan.graph import Catalog

# The fields of `fluvial.Alert`, with times in epoch ms.
Alert = Mapping[str, Any]
# Its rule, key and window start.
_Identity = tuple[str, str, int]


def has_alerts_topic(settings: Settings) -> bool:
    """Return whether a rule has ever been deployed. Blocking."""
    return bool(KafkaAdmin.connect(settings.kafka).find_partition_counts([settings.kafka.topic(ALERTS_TOPIC)]))


class RemovedAlerts:
    """The alerts that still fire, in Kafka or in Cassandra, although their rules are removed. Methods block."""

    def __init__(
        self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord, rows: KeyspaceReader
    ) -> None:
        self._settings = settings
        self._rows = rows
        self._declared_rules = catalog.alert_sources
        # Other worker groups may share the table, and have other declarations.
        own_results = catalog.select_results(settings.worker.pipelines)
        self._own_sources = {*deployment.rebuilds, *(result.name for result in own_results)}

    def plan(self) -> list[Change]:
        """Return a change for each rule that has such alerts."""
        counts = Counter(alert["rule"] for alert in self._find_unresolved())
        return [
            Change(
                rule,
                "resolve",
                0,
                ("it is no longer an alert rule",),
                (f"resolve its firing alerts ({count:,}); receivers of alerts are notified",),
            )
            for rule, count in sorted(counts.items())
        ]

    def resolve(self) -> None:
        """Resolve the alerts. No worker may evaluate their rules any more."""
        alerts, resolved_at = self._find_unresolved(), self._settings.clients.now_ms()
        resolutions = [_as_resolved(alert, resolved_at) for alert in alerts if alert["state"] == FIRING]
        # Kafka comes first: an alert that fires in neither place is not looked at again.
        if resolutions and has_alerts_topic(self._settings):
            asyncio.run(_publish_alerts(self._settings, resolutions))
            failpoints.hit("apply.after-resolutions")
        self._write([*resolutions, *(alert for alert in alerts if alert["state"] != FIRING)])

    def _find_unresolved(self) -> list[Alert]:
        """Return the newest state of each alert of a removed rule that still fires in Kafka or in Cassandra."""
        if not self._rows.has_table(TABLE):
            return []
        unwritten: dict[_Identity, Alert] = {}
        for alert in filter(self._is_removed, self._read_unwritten()):
            identity = _identify(alert)
            unwritten[identity] = max(alert, unwritten.get(identity, alert), key=_compute_version)
        unresolved = []
        for stored in filter(self._is_removed, self._read_stored()):
            newest = max(stored, unwritten.pop(_identify(stored), stored), key=_compute_version)
            if FIRING in (stored["state"], newest["state"]):
                unresolved.append(newest)
        return unresolved + [alert for alert in unwritten.values() if alert["state"] == FIRING]

    def _is_removed(self, alert: Alert) -> bool:
        return alert["rule"] not in self._declared_rules and alert["pipeline"] in self._own_sources

    def _read_stored(self) -> Iterator[Alert]:
        session, keyspace = self._rows.session, self._settings.cassandra.keyspace
        for rule, spans in list_alert_ranges(session, keyspace).items():
            if rule not in self._declared_rules:
                for batch in read_batches_of_rule(session, keyspace, rule, spans):
                    yield from plain_table(batch).to_pylist()

    def _read_unwritten(self) -> Iterator[Alert]:
        if not has_alerts_topic(self._settings):
            return
        kafka, topic = self._settings.kafka, self._settings.kafka.topic(ALERTS_TOPIC)
        positions = GroupProgress(kafka).positions(self._settings.sink.group, [topic])
        ranges = {at.partition: (max(at.committed, at.begin), at.end) for at in positions if at.lag}
        if not ranges:
            return
        erased_offsets = read_erased(kafka, [topic])
        schema = load_schema(ALERT)
        reader = DatumReader(schema, lambda _: schema)
        for partition, record in read_range(kafka, topic, ranges):
            if record.value and not np.isin(record.offset, erased_offsets.get((topic, partition), ())):
                yield reader.read(record.value)

    def _write(self, alerts: list[Alert]) -> None:
        if not alerts:
            return
        names = [field["name"] for field in load_schema(ALERT)["fields"]]
        table = f"{protect_name(self._settings.cassandra.keyspace)}.{TABLE}"
        columns, markers = ", ".join(map(protect_name, names)), ", ".join("?" * len(names))
        insert = f"INSERT INTO {table} (day, {columns}) VALUES (?, {markers}) USING TIMESTAMP ?"  # noqa: S608 (quoted)
        parameters = [
            (bucket_from_ms(alert["window_start"], "day"), *(alert[name] for name in names), _compute_version(alert))
            for alert in alerts
        ]
        execute_concurrent_with_args(self._rows.session, prepare_cached(self._rows.session, insert), parameters)


def _identify(alert: Alert) -> _Identity:
    return alert["rule"], alert["key"], alert["window_start"]


def _compute_version(alert: Alert) -> int:
    return int(version_of(alert["generation"], alert["source_offset"]))


def _as_resolved(alert: Alert, resolved_at: int) -> Alert:
    """Return an alert as resolved, with the next version. A rule that is declared again must be able to replace it."""
    version = _compute_version(alert) + 1
    origin = {"generation": generation_of(version), "source_offset": offset_of(version)}
    return {**alert, **origin, "state": "resolved", "resolved_at": resolved_at}


async def _publish_alerts(settings: Settings, alerts: Sequence[Mapping[str, Any]]) -> None:
    """Publish alerts with the record keys that workers use, and wait until Kafka has acknowledged them. Times are epoch ms.

    Raises:
        PublishError: Kafka did not acknowledge them.
        FluvialError: the registry does not answer.
    """
    schema, topic = load_schema(ALERT), settings.kafka.topic(ALERTS_TOPIC)
    with open_registry(settings.registry) as registry:
        writer = DatumWriter(schema, await asyncio.to_thread(registry.schema_id, f"{topic}-value", schema))
    keys = joined([spans_from_strings([str(alert[name]) for alert in alerts]) for name in ("rule", "key")])
    records = [ProducerRecord(keys.bytes_at(row), writer.write(dict(alert))) for row, alert in enumerate(alerts)]
    async with open_publisher(settings.kafka) as publisher:
        await (await publisher.publish_records(topic, records))
