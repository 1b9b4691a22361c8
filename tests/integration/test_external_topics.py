"""Topics of other systems, on real servers."""

import asyncio
import csv
import gzip
import json
import random
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from google.protobuf import message_factory

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import no_report
from fluvial.base.formats.avro.schema import frame
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.errors import FluvialError
from fluvial.producers.external import copier
from fluvial.services.external import open_copiers
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support import sql
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.external import NOON_MS
from support.other_systems import CopyDeployment, SourceTopic, copy_deployment, source_topic
from support.protobuf import compile_file
from support.real_data import invoice_lines
from support.settings import configured

pytestmark = pytest.mark.integration

RETAIL = """
from fluvial import *

SCHEMA = {"type": "record", "name": "Line", "fields": [
    {"name": "invoice", "type": "string"},
    {"name": "country", "type": "string"},
    {"name": "customer", "type": ["null", "long"], "default": None},
    {"name": "quantity", "type": "long"},
    {"name": "price", "type": "double"},
    {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
]}
FIELDS = {"invoice": "InvoiceNo", "country": "buyer.Country", "customer": "buyer.CustomerID", "quantity": "Quantity",
          "price": "UnitPrice", "event_time": "InvoiceDate"}
LINES = Topic("lines", "Line", key="invoice", source=External(%r, fields=FIELDS, time_zone="Europe/London", nulls=%r))
REVENUE = Pipeline(
    source=LINES,
    key="country",
    window=Calendar("day", "Europe/London"),
    computed=(Computed("amount", "double", lambda lines: lines["quantity"] * lines["price"]),),
    aggregates={"revenue": Sum("amount"), "lines": Count()},
    table="revenue",
)
DECLARATION = Declaration(REVENUE, schemas=SCHEMA)
"""
REVENUE_SQL = """
SELECT Country AS country, epoch_ms(timezone('Europe/London', InvoiceDate::DATE::TIMESTAMP)) AS window_start,
    sum(Quantity::DOUBLE * UnitPrice::DOUBLE) AS revenue, count(*) AS lines
FROM lines GROUP BY ALL"""


def publish_invoice_lines(source: SourceTopic, lines: list[dict[str, str]]) -> None:
    """Publish lines without keys to random partitions, in transactions of which the first attempt is sometimes aborted."""
    producer, rng = source.producer(**{"transactional.id": source.name}), random.Random(1)
    producer.init_transactions(60)
    size = len(lines) // 3 + 1
    for first, end_transaction in [
        (0, "commit"),
        (size, "abort"),
        (size, "commit"),
        (2 * size, "commit"),
        (0, "abort"),
    ]:
        producer.begin_transaction()
        for line in lines[first : first + size]:
            buyer = {"Country": line["Country"], "CustomerID": line["CustomerID"] or None}
            value = {name: line[name] for name in ("InvoiceNo", "Description", "InvoiceDate", "UnitPrice")}
            text = json.dumps(value | {"Quantity": int(line["Quantity"]), "buyer": buyer}).encode()
            producer.produce(source.name, rng.choice([b"", frame(7)]) + text, partition=rng.randrange(3))
        producer.flush(60)
        getattr(producer, f"{end_transaction}_transaction")(60)


@pytest.mark.trial
def test_revenue_per_country_and_local_day_equals_sql(cluster_settings: Settings, tmp_path: Path) -> None:
    with gzip.open(invoice_lines(), "rt", newline="") as file:
        lines = list(csv.DictReader(file))
    lines[10]["CustomerID"] = "guest"
    declaration = tmp_path / "retail.py"
    with source_topic(cluster_settings.kafka, 3) as source, separate_deployment(cluster_settings, "retail") as settings:
        worker = {"declarations": str(declaration), "shipped": False}
        settings = configured(settings, kafka={"partitions": 2}, worker=worker)
        commands = Commands(environment(settings), tmp_path)

        def differences(expected_lines: list[dict[str, str]]) -> list[str]:
            with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
                rows = session.execute("SELECT country, toUnixTimestamp(window_start), revenue, lines FROM revenue")
                stored = [dict(zip(("country", "window_start", "revenue", "lines"), row, strict=True)) for row in rows]
            return sql.differences(["country"], stored, sql.query(REVENUE_SQL, lines=expected_lines))

        publish_invoice_lines(source, lines)
        ends = source.ends()
        assert "'buyer_Country': 'buyer.Country'" in commands.run("infer", source.name).out
        declaration.write_text(RETAIL % (source.name, ()))
        commands.run("init")
        commands.run("run", "--until-caught-up")
        assert differences(lines[:10] + lines[11:]) == []
        assert all(line.adds_up for line in read_ledger(settings, load_catalog(settings)))
        assert re.search(rf"lines.copier +\w+ +{source.name} +0\n", commands.run("status", "--all").out)

        assert "field customer (buyer.CustomerID): not a 64-bit" in commands.run("dead-letters", "list", "lines").out
        place = re.search(r"source\[(\d+)\]@(\d+)", commands.run("dead-letters", "list").out)
        assert place is not None
        shown = commands.run("dead-letters", "show", "lines.source", f"{place[1]}:{place[2]}").out
        assert '"CustomerID": "guest"' in shown.partition("decoded: JSON")[2]
        assert "would fail again" in commands.run("dead-letters", "redrive", "lines.source", "--yes", code=1).err
        declaration.write_text(RETAIL % (source.name, ("guest",)))
        commands.run("apply", "--keep-copies", "--yes")
        assert commands.run("dead-letters", "redrive", "lines.source", "--yes").out == "1 record sent again.\n"
        commands.run("run", "--until-caught-up")
        assert differences(lines) == []
        assert source.ends() == ends

        # The copy has transaction markers.
        [copy] = json.loads(commands.run("audit", "revenue", "--recompute", "--format", "json").out)["copies"]
        assert (copy["outcome"]["equal"], copy["dead_lettered"], copy["redriven"]) == (len(lines) - 1, 1, 1)
        commands.run("archive", "lines", "--decoded", "--to", "archive")
        assert sql.query(f"SELECT count(*) AS n FROM '{tmp_path}/archive/**/*.parquet'") == [{"n": len(lines)}]


async def wait_for(check: Callable[[], Any]) -> None:
    async with asyncio.timeout(120):
        while not await asyncio.to_thread(check):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def catch_up(deployment: CopyDeployment, *accepted: str) -> None:
    async with open_copiers(deployment.settings, deployment.catalog, AcceptedGaps(accepted)) as copiers:
        await copiers.catch_up(no_report)


async def test_a_live_copy_follows_added_partitions(
    cluster_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copier, "WATCH_SECONDS", 0.2)
    with (
        source_topic(cluster_settings.kafka, 1, cleanup_policy="compact") as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r})") as deployment,
    ):

        def send(name: str, partition: int) -> None:
            producer = source.producer()
            for value in (json.dumps({"id": name, "event_time": time.time()}), None):
                producer.produce(source.name, value, name, partition=partition)
            producer.flush(60)

        send("a", 0)
        async with open_copiers(deployment.settings, deployment.catalog) as copiers:
            running = asyncio.create_task(copiers.run())
            await wait_for(lambda: deployment.ids() == ["a"])
            await asyncio.to_thread(source.set_partitions, 2)
            await asyncio.to_thread(send, "b", 1)
            await wait_for(lambda: deployment.ids() == ["a", "b"])
            await catch_up(deployment)  # a second copier joins and leaves
            metrics = {family.name.name: sum(family.samples.values()) for family in copiers.collect()}
            assert (metrics["fluvial_copier_events_total"], metrics["fluvial_copier_skipped_total"]) == (2, 2)
            assert not running.done()
            running.cancel()
        assert deployment.ids() == ["a", "b"]


async def test_protobuf_with_references_and_records_that_were_deleted_unread(
    cluster_settings: Settings, tmp_path: Path
) -> None:
    meta = 'syntax = "proto3"; package common; message Meta { int64 at = 1; }'
    order = (
        'syntax = "proto3"; package shop; import "meta.proto"; message Order { string id = 1; common.Meta meta = 2; }'
    )
    message = message_factory.GetMessageClass(compile_file(order, {"meta.proto": meta}).message_types_by_name["Order"])
    with source_topic(cluster_settings.kafka, 1) as source:
        with SchemaRegistryClient({"url": cluster_settings.registry.url}) as registry:
            registry.register_schema(f"{source.name}-meta", Schema(meta, "PROTOBUF"))
            references = [SchemaReference("meta.proto", f"{source.name}-meta", 1)]
            schema_id = registry.register_schema(f"{source.name}-value", Schema(order, "PROTOBUF", references))

        def send(*names: str) -> None:
            source.send(
                frame(schema_id) + b"\0" + message(id=n, meta={"at": NOON_MS}).SerializeToString() for n in names
            )

        external = f"External({source.name!r}, 'protobuf', fields={{'event_time': 'meta.at'}})"
        with copy_deployment(cluster_settings, tmp_path, external) as deployment:
            send("a")
            await catch_up(deployment)
            send("deleted", "b")
            for deleted in source.admin.delete_records([TopicPartition(source.name, 0, 2)]).values():
                deleted.result(60)
            with pytest.raises(FluvialError, match=r"1 offsets were deleted unread.*`fluvial plan`"):
                await catch_up(deployment)
            await catch_up(deployment, f"{source.name}:0@1")
            assert deployment.ids() == ["a", "b"]
