"""Encode the deletion of rows as records of their result topic; see `fluvial.transport.deletions`."""

from collections.abc import Mapping

from fluvial.avro.encoder import Encoder
from fluvial.declare.pipelines import Pipeline
from fluvial.engine.keys import record_keys
from fluvial.records import Column
from fluvial.stream_apps.encoding import EncodedRecords, blank_column
from fluvial.transport.deletions import DELETED_HEADER, blank_fields
from fluvial.transport.publisher import ProducerRecord


def encode_deletions(pipeline: Pipeline, encoder: Encoder, rows: Mapping[str, Column]) -> EncodedRecords:
    """Return the records that delete rows. ``encoder`` is that of the pipeline's result topic.

    ``rows`` has the key fields, ``window_start`` and ``window_end`` of the rows, and the ``generation``, ``source_partition``
    and ``source_offset`` of what has made them obsolete. Other columns are ignored.
    """
    fields = {spec.name: spec for spec in encoder.layout.columns}
    blanks = {name: blank_column(fields[name], len(rows["window_start"])) for name in blank_fields(fields)}
    values = encoder.encode({name: blanks[name] if name in blanks else rows[name] for name in fields})
    keys = record_keys(rows, pipeline.key)
    headers = ((DELETED_HEADER, b"true"),)
    records = [ProducerRecord(key, value, headers) for key, value in zip(keys.tolist(), values.tolist(), strict=True)]
    return EncodedRecords(pipeline.result_topic, records)
