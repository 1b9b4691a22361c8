"""The audit compares the copy of an external topic with its source, on real servers."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition

from fluvial.base.diagnostics.progress import no_report
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.registry import Registry
from fluvial.cli.audit_report import audit_as_json, audit_as_text
from fluvial.operations.audit.auditor import Audit
from fluvial.operations.audit.copies import AuditedCopy, audit_copies
from fluvial.operations.audit.copy_comparison import CopyOutcome
from fluvial.producers.external.erased_ids import store_erased_ids
from fluvial.producers.external.positions import read_positions
from fluvial.services.external import open_copiers
from fluvial.settings import Settings
from fluvial.stream_apps.plan.copy_names import position_topic
from fluvial.stream_apps.plan.loading import load_catalog
from support.external import NOON_MS, schema_with
from support.other_systems import CopyDeployment, copy_deployment, source_topic
from support.settings import configured

pytestmark = pytest.mark.integration


def orders(ids: str) -> list[dict[str, Any]]:
    return [{"id": name, "event_time": NOON_MS} for name in ids]


async def catch_up(deployment: CopyDeployment) -> None:
    async with open_copiers(deployment.settings, deployment.catalog) as copiers:
        await copiers.catch_up(no_report)


def audit(deployment: CopyDeployment) -> AuditedCopy:
    [copy] = audit_copies(deployment.settings, deployment.catalog, deployment.catalog.external_topics(), no_report)
    return copy


def test_a_planted_loss_and_a_planted_duplicate_are_found(cluster_settings: Settings, tmp_path: Path) -> None:
    with (
        source_topic(cluster_settings.kafka, 1, cleanup_policy="delete") as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r})") as deployment,
        Registry(cluster_settings.registry) as registry,
    ):
        topic = deployment.topic
        source.send([*orders("abb"), None, b"not JSON"])
        asyncio.run(catch_up(deployment))
        source.send([*orders("cd"), b"not JSON"])
        assert audit(deployment) == AuditedCopy(topic, source.name, CopyOutcome(3), dead_lettered=1, waiting=3)

        # A position without its events, and an event without a position.
        position = replace(read_positions(deployment.settings.kafka, [topic])[topic], offsets={0: 8}).as_record()
        writer = DatumWriter(schema_with(), registry.schema_id(f"{topic}-value", schema_with()))
        producer = source.producer()
        producer.produce(position_topic(topic), position.value, position.key)
        producer.produce(topic, writer.write(orders("a")[0]), b"a")
        assert producer.flush(60) == 0

        result = Audit((), copies=(audit(deployment),))
        report = json.loads(audit_as_json(result))
        counts = {
            difference["kind"]: difference["count"] for difference in report["copies"][0]["outcome"]["differences"]
        }
        assert counts == {"missing": 2, "repeated": 1, "missing dead letter": 1}
        assert not report["ok"]
        assert f"{source.name}[0]@5 to 6: events that the copy lacks: 2" in audit_as_text(result, by_partition=False)


@pytest.mark.extended
def test_erasures_rotated_keys_and_retention_are_no_problems(cluster_settings: Settings, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    with (
        source_topic(cluster_settings.kafka, 1, cleanup_policy="compact,delete") as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r}, start='latest')") as public,
    ):
        gateway = {"pseudonyms": f"{public.topic}:id", "pseudonym_keys": keys}
        deployment = replace(public, settings=configured(public.settings, gateway=gateway))

        def send(ids: str) -> None:
            producer = source.producer()
            for order in orders(ids):
                producer.produce(source.name, json.dumps(order), order["id"])
            assert producer.flush(60) == 0

        def delete_before(topic: str, partition: int, offset: int) -> None:
            [deletion] = source.admin.delete_records([TopicPartition(topic, partition, offset)]).values()
            deletion.result(60)

        assert audit(deployment).skip_reason == "no copier has run yet"
        send("z")
        asyncio.run(catch_up(deployment))
        send("aabc")
        store_erased_ids(deployment.settings.kafka, deployment.catalog, "id", ["c"])
        asyncio.run(catch_up(deployment))
        keys.write_text(f"{keys.read_text()}second {'0' * 64}\n")
        send("d")
        asyncio.run(catch_up(deployment))
        assert audit(deployment).outcome == CopyOutcome(4)

        delete_before(source.name, 0, 2)
        assert audit(deployment).outcome == CopyOutcome(3, only_in_copy=1)
        for partition in range(2):
            delete_before(deployment.topic, partition, -1)
        assert audit(deployment).outcome == CopyOutcome(only_in_source=3)
        keys.unlink()
        assert "pseudonyms are unknown" in str(audit(deployment).skip_reason)


@pytest.mark.extended
def test_a_copy_may_have_events_of_several_declarations(cluster_settings: Settings, tmp_path: Path) -> None:
    with (
        source_topic(cluster_settings.kafka, 1) as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r})") as deployment,
        Registry(cluster_settings.registry) as registry,
    ):
        original = Path(deployment.settings.worker.declarations).read_text()
        reordered = original.replace(repr(schema_with()["fields"]), repr(schema_with()["fields"][::-1]))
        prefixed = original.replace(repr(source.name), f"{source.name!r}, fields={{'id': 'shop-{{id}}'}}")
        for version, text in enumerate((original, reordered, prefixed)):
            file = tmp_path / f"audited_copy_{version}.py"
            file.write_text(text)
            settings = configured(deployment.settings, worker={"declarations": str(file)})
            changed = CopyDeployment(settings, load_catalog(settings))
            registry.register(f"{changed.topic}-value", changed.catalog.schema_of(changed.topic))
            source.send(orders(f"a{version}"))
            asyncio.run(catch_up(changed))
        assert audit(deployment).outcome == CopyOutcome(6)
