"""Filters with which a sink ignores the records of a result topic that belong to another version of a view.

While a view is rebuilt, its result topic has rows of both the old and the new declaration, but its Cassandra table fits only one.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fluvial.base.formats.avro.decode_program import STAGE
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.records import Mask, RecordColumns, RowError
from fluvial.base.formats.row_versions import version_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.sinks.app import MakeDeadLetters


def skipping_replaced_rows(
    dead_letters: MakeDeadLetters, schema: Mapping[str, Any], generation: int, schemas: SchemaSource
) -> MakeDeadLetters:
    """Wrap the function ``dead_letters``, so that it makes no dead letters for undecodable rows below ``generation``.

    A rebuild replaces these rows anyway. ``schema`` is the Avro schema of the result topic.
    """
    if not generation:
        return dead_letters
    decoder = Decoder({**schema, "fields": [f for f in schema["fields"] if f["name"] == "generation"]}, schemas)

    def without_replaced_rows(records: RecordColumns, errors: Sequence[RowError]) -> Sequence[ProducerRecord]:
        if errors:
            rows = decoder.decode(records)
            is_replaced = rows.ok & (rows.longs("generation").values < generation)
            errors = [error for error in errors if error.stage != STAGE or not is_replaced[error.row]]
        return dead_letters(records, errors)

    return without_replaced_rows


def select_versions(
    schema: Mapping[str, Any], versions: range, schemas: SchemaSource
) -> Callable[[RecordColumns], Mask]:
    """Return a function that marks the records of a batch whose versions are in a range.

    It also marks unreadable records, so that the sink makes dead letters of them.
    """
    fields = [field for field in schema["fields"] if field["name"] in ("generation", "source_offset")]
    decoder = Decoder({**schema, "fields": fields}, schemas)

    def select_rows(records: RecordColumns) -> Mask:
        rows = decoder.decode(records)
        version = version_of(rows.longs("generation").values, rows.longs("source_offset").values)
        is_selected: Mask = ~rows.ok | ((version >= versions.start) & (version < versions.stop))
        return is_selected

    return select_rows
