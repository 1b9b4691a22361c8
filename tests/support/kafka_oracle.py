"""The oracle's records and results for a whole topic in Kafka, and the schemas to decode it."""

import json
from base64 import b64encode
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import UUID

from confluent_kafka import Consumer

from fluvial.operations.audit.plain_reading import RegistryUnreachableError, Schema, SchemaById, parse, read_messages
from fluvial.pipelines.oracle.from_kafka import decode_message
from fluvial.pipelines.oracle.oracle import OracleResult, Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline


def run_oracle(
    pipeline: PlannedPipeline,
    brokers: str,
    schemas: SchemaById,
    *,
    upstream_partitions: int = 0,
    generation: int = 0,
    exhausted: bool = False,
    reader: Schema | None = None,
) -> dict[int, OracleResult]:
    """Return the oracle's result for every partition of the pipeline's source topic, as of now."""
    return {
        partition: run(
            pipeline,
            read_partition(brokers, schemas, pipeline.source, partition, reader=reader),
            upstream_partitions=upstream_partitions,
            generation=generation,
            partition=partition,
            exhausted=exhausted,
        )
        for partition in partitions_of(brokers, pipeline.source)
    }


def partitions_of(brokers: str, topic: str) -> list[int]:
    """Return the numbers of a topic's partitions."""
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": "oracle"})
    try:
        return sorted(consumer.list_topics(topic, timeout=10).topics[topic].partitions)
    finally:
        consumer.close()


def read_partition(
    brokers: str, schemas: SchemaById, topic: str, partition: int, *, reader: Schema | None = None
) -> list[Record]:
    """Return all committed records of a partition up to its current end."""
    messages = read_messages({"bootstrap.servers": brokers}, topic, partition)
    return [decode_message(message, schemas, reader) for message in messages]


def registry(url: str, credentials: tuple[str, str] | None = None) -> SchemaById:
    """Return a function that loads writer schemas by id from a schema registry (Confluent's API), and caches them.

    It raises a LookupError if there is no such schema, and `RegistryUnreachableError` if the registry is unavailable.
    """
    known: dict[int | UUID, Schema | None] = {}

    def fetch(number: int | UUID) -> Schema | None:
        request = Request(f"{url}/schemas/{'ids' if isinstance(number, int) else 'guids'}/{number}")
        if credentials is not None:
            request.add_header("Authorization", "Basic " + b64encode(":".join(credentials).encode()).decode())
        try:
            with urlopen(request, timeout=10) as response:
                return parse(json.loads(json.load(response)["schema"]))
        except HTTPError as e:
            with e:
                if e.code == HTTPStatus.NOT_FOUND:
                    return None
            raise RegistryUnreachableError(f"{url} responds with {e.code} to a request for schema {number}") from None
        except (OSError, HTTPException, ValueError) as e:
            raise RegistryUnreachableError(f"cannot get schema {number} from {url}: {e}") from None

    def fetch_with_retry(number: int | UUID) -> Schema | None:
        try:
            return fetch(number)
        except RegistryUnreachableError:  # even a healthy Apicurio now and then leaves a request unanswered
            return fetch(number)

    def schema(number: int | UUID) -> Schema:
        if number not in known:
            known[number] = fetch_with_retry(number)
        if known[number] is None:
            raise LookupError(f"no schema {number}")
        return known[number]

    return schema


def reader_schema(event: str, folder: Path) -> Schema:
    """Return the schema with that full name from the .avsc files of a folder."""
    for path in sorted(folder.glob("*.avsc")):
        schema = json.loads(path.read_text())
        if f"{schema.get('namespace', '')}.{schema['name']}".removeprefix(".") == event:
            return parse(schema)
    raise LookupError(f"no schema {event} in {folder}")
