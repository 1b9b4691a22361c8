"""Rejects the records of an external topic in which a declared field has a new name, so that they become dead letters.

The first record of a partition that has a field is that field's "reference". References are kept in ``encodings``, the decisions
that the copier stores with its position. A later record shows a rename if it lacks the field, and has a name that the reference
lacks: in the field's place, or with a value of its kind. The result depends only on the partition's log, so an audit or a redrive
repeats it.

`documents.find_renames` checks the rows of databases instead.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Number
from typing import Any, NamedTuple

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask, RowError
from fluvial.producers.external.absent_fields import AbsentFields
from fluvial.producers.external.fields import INVALID_FIELD, VALIDATE, Documents
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.row_images import PLAIN_RECORD, is_envelope_name

# A producer may use values as names. Such a record is no reference.
MAX_NAMES = 1_000


class _Reference(NamedTuple):
    """A record with its ``names`` at all levels. ``fields`` has the place and the kind of the value of each declared path."""

    offset: int
    names: Sequence[str]
    fields: Mapping[str, tuple[int, str]]


class RenamedFields:
    """Checks the records of one table. Thread-safe for different partitions."""

    def __init__(self, absent_fields: AbsentFields, encodings: dict[str, str]) -> None:
        self._absent_fields = absent_fields
        self._encodings = encodings

    def find(self, documents: Documents, is_checked: Mask) -> list[RowError]:
        """Return an error for each record that shows a rename in one of its checked documents."""
        is_missing = self._absent_fields.find_missing(documents)
        errors: dict[int, RowError] = {}
        for reference in self._update_references(documents, is_checked, is_missing):
            is_later = is_checked & (documents.records.offset[documents.row] > reference.offset)
            paths = [path for path in reference.fields if path in is_missing]
            candidates = np.flatnonzero(is_later & np.any([is_missing[path] for path in paths], axis=0))
            if len(candidates) and not documents.decoded:
                candidates = candidates[self._absent_fields.find_other_names(documents, candidates, reference.names)]
            for document, record in zip(candidates.tolist(), _read_records(documents, candidates), strict=True):
                for path in paths:
                    if is_missing[path][document] and (name := self._find_new_name(record, path, reference)):
                        row = int(documents.row[document])
                        message = (
                            f"field {path} is not in the record, which has {name[:100]!a} instead; "
                            "declare aliases if it was renamed, or defaults if it was dropped or is optional"
                        )
                        errors.setdefault(row, RowError(row, VALIDATE, INVALID_FIELD, message))
        return list(errors.values())

    def _update_references(
        self, documents: Documents, is_checked: Mask, is_missing: Mapping[str, Mask]
    ) -> list[_Reference]:
        """Return the references of the batch's partition, after adding one for each path that has its first value here."""
        entry = f"$fields {documents.records.partition}"
        references = [_Reference(*stored) for stored in json.loads(self._encodings.get(entry, "[]"))]
        referenced_paths = {path for reference in references for path in reference.fields}
        new_paths: dict[int, list[str]] = {}
        for path in is_missing:
            if path not in referenced_paths and (has_value := is_checked & ~is_missing[path]).any():
                new_paths.setdefault(int(has_value.argmax()), []).append(path)
        records = _read_records(documents, np.array(list(new_paths), np.int64))
        for (document, paths), record in zip(new_paths.items(), records, strict=True):
            names = list(dict.fromkeys(_list_names(record)))
            if record is not None and len(names) <= MAX_NAMES:
                offset = int(documents.records.offset[documents.row[document]])
                references.append(_Reference(offset, names, {path: _describe_field(record, path) for path in paths}))
                self._encodings[entry] = json.dumps(references)
        return references

    def _find_new_name(self, record: Any, path: str, reference: _Reference) -> str | None:
        """Return the name under which a record seems to have the field that it lacks at ``path``, or None."""
        old_place, old_kind = reference.fields[path]
        for place, (name, value) in enumerate((self._absent_fields.find_gap(record, path) or {}).items()):
            is_new = name not in reference.names and name not in self._absent_fields.known_names
            is_alike = place == old_place or (value is not None and _name_kind(value) == old_kind)
            # A field can also move into a new object, and its object can get a new name.
            has_moved = path.rpartition(".")[2] in _list_names(value)
            if is_new and not is_envelope_name(name) and (is_alike or has_moved):
                return name
        return None


def _read_records(documents: Documents, chosen: I64) -> list[Any]:
    """Return the objects that some documents were made of. Those in a database's envelope are None."""
    if documents.are_values_selected:
        return [documents.decoded[document].get(PLAIN_RECORD) for document in chosen]
    if documents.decoded or not len(chosen):
        return [documents.decoded[document] for document in chosen]
    values = documents.records.value.take(documents.row[chosen])
    return JsonFormat().decode(replace(documents.records, value=values))[0]


def _list_names(value: Any) -> Iterator[str]:
    pending = [value]
    while pending:
        inner = pending.pop()
        if isinstance(inner, dict):
            yield from inner
            pending += inner.values()
        elif isinstance(inner, list):
            pending += inner


def _describe_field(record: dict[str, Any], path: str) -> tuple[int, str]:
    """Return the place of a field in its object, and the kind of its value; -1 and "" if an alias or a list hides it."""
    place, value = -1, record
    for step in path.split("."):
        if not isinstance(value, dict) or step not in value:
            return -1, ""
        place, value = list(value).index(step), value[step]
    return place, _name_kind(value)


def _name_kind(value: Any) -> str:
    kinds = {bool: "boolean", Number: "number", dict: "object", list: "list"}
    return next((name for kind, name in kinds.items() if isinstance(value, kind)), "text")
