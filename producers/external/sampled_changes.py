"""The rows in a sample of a database's changes, whichever tool has written them. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.envelopes import read_envelope
from fluvial.producers.external.json_schemas import is_envelope, without_envelope
from fluvial.producers.external.row_images import is_envelope_name
from fluvial.producers.external.tombstones import read_keys
from fluvial.stream_apps.declare.external import SOURCE


@dataclass(frozen=True, slots=True)
class SampledChange:
    """One changed row.

    Attributes:
        key: the names of its primary key, as far as the record tells them.
        place: the values that say from which table it is, by their paths.
        prefix: what the paths of its columns begin with.
        explode: the path of the list that it is in.
        is_event: whether it is a whole change event of Debezium.
        has_types: whether its decimals and times are recognisable as such.
    """

    row: dict[str, Any]
    key: tuple[str, ...]
    place: tuple[tuple[str, str], ...]
    is_deletion: bool
    has_types: bool
    prefix: str = ""
    explode: str | None = None
    is_event: bool = False


def read_changes(record_format: RecordFormat, batches: Sequence[RecordColumns]) -> list[SampledChange]:
    """Return the changes; none unless most records have one."""
    by_record = []
    for records in batches:
        keys = read_keys(records, np.arange(len(records)), record_format)
        values = record_format.decode(records)[0]
        by_record += [list(_read_record(value, key)) for value, key in zip(values, keys, strict=True) if value]
    has_majority = 2 * sum(map(bool, by_record)) > len(by_record)
    return [change for changes in by_record for change in changes] if has_majority else []


def _read_record(value: dict[str, Any], key: Any) -> Iterator[SampledChange]:
    content = without_envelope(value)
    if not isinstance(content, dict):
        return
    key_names = tuple(name for name in key if not is_envelope_name(name)) if isinstance(key, dict) else ()
    if "op" in content and isinstance(row := content.get("after") or content.get("before"), dict):
        place = _read_place({SOURCE: content.get("source")}, f"{SOURCE}.", ("db", "schema", "table"))
        yield SampledChange(row, key_names, place, content["op"] == "d", is_envelope(value), is_event=True)
    elif (envelope := read_envelope(value)) and envelope.is_flattened:
        row = {name: inner for name, inner in content.items() if not is_envelope_name(name)}
        place = _read_place(value, envelope.prefix, ("__db", "__schema", "__table", "__source_table"))
        yield SampledChange(row, key_names, place, envelope.is_deletion, is_envelope(value), envelope.prefix)
    elif envelope:
        in_key = [name.removeprefix("pk.") for name in key_names if name.startswith("pk.")]
        listed = content.get("pkNames") or content.get("primary_key_columns")
        key_names = tuple(map(str, listed if isinstance(listed, list) else in_key))
        place = _read_place(value, "", ("database", "table"))
        explode = envelope.prefix.removesuffix(".") if isinstance(content.get("data"), list) else None
        for row in content["data"] if explode else [content.get("data")]:
            if row and isinstance(row, dict):
                yield SampledChange(row, key_names, place, envelope.is_deletion, False, envelope.prefix, explode)


def _read_place(document: dict[str, Any], prefix: str, names: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((prefix + name, str(text)) for name in names if (text := find_value(document, prefix + name)))
