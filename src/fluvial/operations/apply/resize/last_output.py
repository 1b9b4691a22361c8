"""Encodes the results of the last epoch, which a resize computes in memory after the workers have stopped at its seals.

Another attempt would compute other results, so they are only published once the new division is committed. Until then they are
stored like a seed, whose one array is an Arrow stream of Kafka records with `SCHEMA`.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords

# Seeds are stored under the name of a topic. This seed has none, and uses this name.
LAST_OUTPUT = "last-output"
SCHEMA = pa.schema(
    {
        "topic": pa.string(),
        "key": pa.large_binary(),
        "value": pa.large_binary(),
        "headers": pa.map_(pa.string(), pa.large_binary()),
        "partition": pa.int32(),
    }
)


def encode_last_output(output: Iterable[EncodedColumns | EncodedRecords]) -> dict[str, Any]:
    """Return the seed of some records."""
    stream = pa.BufferOutputStream()
    with pa.ipc.new_stream(stream, SCHEMA) as writer:
        for part in output:
            rows = [{"topic": part.topic, **record._asdict()} for record in _list_records(part)]
            writer.write_table(pa.Table.from_pylist(rows, SCHEMA))
    arrays = {"records": np.frombuffer(stream.getvalue(), np.uint8)}
    return {"components": {LAST_OUTPUT: {"arrays": arrays}}}


def decode_last_output(seed: Mapping[str, Any]) -> Iterator[EncodedRecords]:
    """Yield the records in a seed that `encode_last_output` has made."""
    for batch in pa.ipc.open_stream(seed["components"][LAST_OUTPUT]["arrays"]["records"].tobytes()):
        for topic, rows in groupby(batch.to_pylist(), itemgetter("topic")):
            records = [
                ProducerRecord(row["key"], row["value"], tuple(row["headers"]), row["partition"]) for row in rows
            ]
            yield EncodedRecords(topic, records)


def _list_records(part: EncodedColumns | EncodedRecords) -> list[ProducerRecord]:
    if isinstance(part, EncodedRecords):
        return part.records
    return [ProducerRecord(part.keys.bytes_at(row), part.values.bytes_at(row)) for row in range(len(part.keys))]
