"""The program, the bytes and the partitions of docs/reference/records.md."""

import io
import json
import re
import subprocess
from pathlib import Path

import fastavro
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.partitioner import murmur2, partition_for
from fluvial.deployment.provision.topics import TopicSpec, delete_topics, ensure_topics
from fluvial.operations.cluster.artifacts import read_lock, resolve
from fluvial.operations.cluster.java import find_java
from support.markdown import File, steps
from support.waiting import until

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "reference" / "records.md"
TEXT = PAGE.read_text(encoding="utf-8")
KEYS = {
    key: tuple(map(int, rest)) for key, *rest in re.findall(r"^\| `(.+)` \| (\d+) \| (\d+) \| (\d+) \|$", TEXT, re.M)
}
VALUE = bytes.fromhex(" ".join(re.findall(r"^\| `((?:[0-9a-f]{2} ?)+)` \| [^\d]", TEXT, re.M)))


def test_the_keys_have_the_partitions_that_workers_expect():
    keys = spans_from_strings(list(KEYS))
    columns = (murmur2(keys) & 0x7FFFFFFF, partition_for(keys, 4), partition_for(keys, 12))

    assert len(KEYS) == 4
    assert list(zip(*(column.tolist() for column in columns), strict=True)) == list(KEYS.values())


def test_the_bytes_are_a_reading():
    schema = json.loads((ROOT / "examples" / "energy" / "energy.Reading.avsc").read_text())
    reading = fastavro.schemaless_reader(io.BytesIO(VALUE[5:]), schema)

    assert (reading["meter"], reading["event_time"].timestamp(), reading["total"]) == ("flat-1", 1772366400, 12.5)


@pytest.mark.integration
@pytest.mark.extended
def test_java_and_librdkafka_publish_what_the_page_shows(kafka, topic, tmp_path):
    admin, config = admin_client(kafka), librdkafka_config(kafka)
    ensure_topics(admin, [TopicSpec(topic, 12, 1, {})])
    consumer = Consumer({**config, "group.id": topic})
    records = []
    try:
        run_java(tmp_path, kafka.brokers, topic, "7", *KEYS)
        producer = Producer({**config, "partitioner": "murmur2_random"})
        for key in KEYS:
            producer.produce(topic, b"librdkafka", key)
        assert producer.flush(60) == 0
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(12)])
        until(lambda: records.extend(consumer.consume(8, 0.2)) or len(records) == 8, 60, "all records are read")
    finally:
        consumer.close()
        delete_topics(admin, [topic])

    assert {(r.key().decode(), r.partition()) for r in records} == {(key, of[2]) for key, of in KEYS.items()}
    assert [r.value() for r in records if r.key() == b"flat-1"] == [VALUE, b"librdkafka"]


def run_java(folder: Path, *arguments: str) -> None:
    (source,) = (step for step in steps(PAGE) if isinstance(step, File))
    source.write(folder)
    lock = read_lock()
    jars = resolve([artifact for artifact in lock["kafka"] if artifact.name in ("kafka-clients", "slf4j-api")])
    # Cassandra's jars include a compiler, so a Java runtime is enough.
    (compiler,) = resolve([artifact for artifact in lock["cassandra"] if artifact.name == "ecj"])
    java, classpath = find_java(), ":".join(map(str, [folder, *jars]))
    for command in (
        [java, "-jar", compiler, "-17", "-nowarn", "-proc:none", "-cp", classpath, folder / source.path],
        [java, "-cp", classpath, "Publish", *arguments],
    ):
        done = subprocess.run(command, capture_output=True, text=True, env={"LC_ALL": "C.UTF-8"}, timeout=180)
        assert done.returncode == 0, done.stderr
