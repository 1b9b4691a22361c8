"""Keep a copy of a view in SQLite, with a plain Kafka consumer. docs/reference/results.md#kafka-consumers explains the rules.

python copy_view.py 127.0.0.1:9092 http://127.0.0.1:8081/apis/ccompat/v7 fluvial.building_day copy.db
"""

import argparse
import io
import json
import sqlite3
import time
from contextlib import closing
from datetime import date
from typing import Any

import fastavro
from confluent_kafka import Consumer, KafkaException, Message, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient

TABLES = """
-- A deleted row stays with NULL as its data, so that a repeated older record cannot bring it back.
CREATE TABLE IF NOT EXISTS versions (identity TEXT PRIMARY KEY, source_offset INTEGER, data TEXT);
CREATE TABLE IF NOT EXISTS positions (partition INTEGER PRIMARY KEY, next_offset INTEGER);
CREATE TABLE IF NOT EXISTS newest AS SELECT -1 AS generation;
CREATE VIEW IF NOT EXISTS rows AS SELECT data FROM versions WHERE data IS NOT NULL;
"""
UPSERT = """
INSERT INTO versions VALUES (?, ?, ?)
ON CONFLICT (identity) DO UPDATE SET source_offset = excluded.source_offset, data = excluded.data
WHERE excluded.source_offset > source_offset OR (excluded.source_offset = source_offset AND excluded.data IS NULL)
"""
NOT_IDENTIFYING = ("fluvial_exact", "generation", "source_offset")
TIMEOUT_SECONDS = 60


def as_json(value: Any) -> str:
    """Return JSON with times in ISO 8601, and bytes in hexadecimal. Decimals are texts already, with all their digits."""
    return json.dumps(value, default=lambda item: item.isoformat() if isinstance(item, date) else item.hex())


def identify_row(schema: dict[str, Any], record: dict[str, Any]) -> str:
    """Return the primary key of the view's table. Its fields are those without a default."""
    names = [field["name"] for field in schema["fields"] if "default" not in field]
    return as_json([record[name] for name in names if name not in NOT_IDENTIFYING])


def read_values(schema: dict[str, Any], record: dict[str, Any]) -> dict[str, Any]:
    """Return the columns of the view, which are the first fields, with the exact values of those that are approximated."""
    layout = json.loads(schema["doc"].partition(": ")[2])
    values = {
        name: record[field["name"]] for (name, _), field in zip(layout["columns"], schema["fields"], strict=False)
    }
    return values | json.loads(record["fluvial_exact"])


class ViewCopy:
    """The rows and the position in the topic are committed together, so a restart continues where the copy is."""

    def __init__(self, consumer: Consumer, registry: SchemaRegistryClient, topic: str, database: sqlite3.Connection):
        self.consumer = consumer
        self.registry = registry
        self.topic = topic
        self.database = database
        self.schemas: dict[int, dict[str, Any]] = {}
        database.executescript(TABLES)

    def read_offsets(self) -> dict[int, tuple[int, int]]:
        """Return the first and the end offset of each partition."""
        metadata = self.consumer.list_topics(timeout=TIMEOUT_SECONDS).topics
        if self.topic not in metadata:
            raise SystemExit(f"there is no topic {self.topic}")
        return {
            number: self.consumer.get_watermark_offsets(TopicPartition(self.topic, number), TIMEOUT_SECONDS)
            for number in metadata[self.topic].partitions
        }

    def start_over(self) -> None:
        """Empty the copy, and continue with the first records that the topic has."""
        first_offsets = [(number, first) for number, (first, _) in self.read_offsets().items()]
        with self.database:
            self.database.execute("DELETE FROM versions")
            self.database.execute("UPDATE newest SET generation = -1")
            self.database.executemany("REPLACE INTO positions VALUES (?, ?)", first_offsets)

    def catch_up(self) -> None:
        """Apply all records that the topic has now."""
        positions = dict(self.database.execute("SELECT partition, next_offset FROM positions"))
        end_offsets = {}
        for number, (first, end) in self.read_offsets().items():
            if not first <= positions.setdefault(number, 0) <= end:
                raise SystemExit("the topic lacks records that the copy needs: use --start-over, and rebuild the view")
            end_offsets[number] = end
        self.consumer.assign([TopicPartition(self.topic, number, positions[number]) for number in end_offsets])
        while any(positions[number] < end for number, end in end_offsets.items()):
            with self.database:
                for message in self.consumer.consume(10_000, timeout=0.2):
                    if message.error():
                        raise KafkaException(message.error())
                    self.apply(message)
                    positions[message.partition()] = message.offset() + 1
                self.database.executemany("REPLACE INTO positions VALUES (?, ?)", positions.items())

    def apply(self, message: Message) -> None:
        """Store or delete a row, unless the copy has a newer version of it."""
        schema, record = self.decode(message.value())
        [(generation,)] = self.database.execute("SELECT generation FROM newest")
        if record["generation"] < generation:
            return
        if record["generation"] > generation:  # a rebuild, which publishes all rows again
            self.database.execute("DELETE FROM versions")
            self.database.execute("UPDATE newest SET generation = ?", [record["generation"]])
        is_deletion = "fluvial-deleted" in dict(message.headers() or ())
        data = None if is_deletion else as_json(read_values(schema, record))
        self.database.execute(UPSERT, (identify_row(schema, record), record["source_offset"], data))

    def decode(self, value: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the schema and the fields of a value in Confluent's framing."""
        schema_id = int.from_bytes(value[1:5])
        if schema_id not in self.schemas:
            self.schemas[schema_id] = fastavro.parse_schema(json.loads(self.registry.get_schema(schema_id).schema_str))
        schema = self.schemas[schema_id]
        return schema, fastavro.schemaless_reader(io.BytesIO(value[5:]), schema)


def main(command_line: list[str] | None = None) -> None:
    """Follow the topic until Ctrl-C."""
    parser = argparse.ArgumentParser(description="Keep a copy of a view in SQLite.")
    for name in ("brokers", "registry", "topic", "file"):
        parser.add_argument(name)
    parser.add_argument("--once", action="store_true", help="end when the copy has caught up")
    parser.add_argument("--start-over", action="store_true", help="empty the copy, and read what the topic still has")
    arguments = parser.parse_args(command_line)
    # The group commits nothing. If Kafka deletes unread records, the consumer must fail instead of skipping them.
    config = {"group.id": "copy-view", "enable.auto.commit": False, "auto.offset.reset": "error"}
    with (
        closing(Consumer({"bootstrap.servers": arguments.brokers, **config})) as consumer,
        SchemaRegistryClient({"url": arguments.registry}) as registry,
        closing(sqlite3.connect(arguments.file)) as database,
    ):
        copy = ViewCopy(consumer, registry, arguments.topic, database)
        if arguments.start_over:
            copy.start_over()
        copy.catch_up()
        while not arguments.once:
            time.sleep(1)
            copy.catch_up()


if __name__ == "__main__":
    main()
