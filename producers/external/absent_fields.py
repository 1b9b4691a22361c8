"""Finds the records of an external topic that lack a declared field, and may have it under another name. Pure.

JSON may leave out a null, so an absent field is only suspicious next to a field that the table does not read. The copier uses the
results to flag such rows, and to detect renamed and vanished fields.

A path such as ``a.b`` says where it has a field, and an "alias" is another path that the user has declared for that field.
Parameters called ``chosen`` are indexes of documents.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.producers.convert.json_scanner import MISSING
from fluvial.producers.external.absent_values import has_path, list_aliases
from fluvial.producers.external.fields import Documents, FieldMapping
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.vanished_fields import BatchFields, FieldSample
from fluvial.producers.files.column_formats import find_matches
from fluvial.stream_apps.declare.external import External

_TEXT_VALUE = r'"(?:[^"\\]|\\.)*"\s*[,}\]]'


class AbsentFields:
    """Checks the records of one topic. Thread-safe.

    Attributes:
        paths: the paths that every record should have.
        known_names: all steps of the paths that are read.
    """

    def __init__(self, source: External, mapping: FieldMapping) -> None:
        deleted = mapping.table and mapping.table.deleted
        # By the position of a path in the cells: that path and its aliases.
        self._alternatives = {
            mapping.paths.index(path): (path, *list_aliases(source, path))
            for path, columns in mapping.find_columns_by_path().items()
            if not path.startswith("$") and path not in source.defaults and columns != [deleted]
        }
        aliases = (alias for path in source.aliases for alias in list_aliases(source, path))
        self.paths = [paths[0] for paths in self._alternatives.values()]
        self.known_names = {name for path in (*mapping.paths, *aliases) for name in (path, *path.split("."))}
        self._paths_and_aliases = {paths[0]: paths for paths in self._alternatives.values()}

    def find_missing(self, documents: Documents) -> dict[str, Mask]:
        """Return for each of the ``paths`` which documents have no value there."""
        return {paths[0]: documents.cells.shape[position] == MISSING for position, paths in self._alternatives.items()}

    def find_other_names(self, documents: Documents, chosen: I64, names: Collection[str] = ()) -> Mask:
        """Return which of some documents of plain JSON may have a name that is neither known nor among ``names``."""
        name = "|".join(map(re.escape, sorted(self.known_names.union(filter(str.isprintable, names)))))
        return ~find_matches(_read_texts(documents, chosen), rf'^(?:[^"]|"(?:{name})"|{_TEXT_VALUE})*$')

    def find(self, documents: Documents, is_checked: Mask) -> Mask:
        """Return which of the checked documents, all plain JSON, lack a declared field and have an unknown one beside it."""
        records = documents.records
        candidates = self._list_candidates(documents, is_checked)
        is_suspicious = np.zeros_like(is_checked)
        if candidates:
            values = records.value.take(documents.row[list(candidates)])
            parsed, _ = JsonFormat().decode(replace(records, value=values))
            for (document, fields), record in zip(candidates.items(), parsed, strict=True):
                is_suspicious[document] = any(self._may_be_renamed(record, paths) for paths in fields)
        return is_suspicious

    def sample(self, documents: Documents, chosen: I64) -> BatchFields | None:
        """Return the absent and the unread fields of the first and the last chosen document; None if none is chosen."""
        if not len(chosen):
            return None
        ends = chosen[[0, -1]]
        if documents.decoded:
            first, last = (documents.decoded[document] for document in ends)
        else:
            values = documents.records.value.take(documents.row[ends])
            (first, last), _ = JsonFormat().decode(replace(documents.records, value=values))
        has_value = (documents.cells.shape[list(self._alternatives)][:, chosen] != MISSING).any(axis=1)
        filled = frozenset(path for path, is_filled in zip(self.paths, has_value, strict=True) if is_filled)
        return BatchFields(documents.records.partition, len(chosen), self._sample(first), self._sample(last), filled)

    def _sample(self, record: Any) -> FieldSample:
        absent = frozenset(path for path in self.paths if self.find_gap(record, path) is not None)
        return FieldSample(absent, frozenset(self._list_unread_names(record)))

    def _list_unread_names(self, record: Any) -> Iterator[str]:
        for name, value in record.items() if isinstance(record, dict) else ():
            if name not in self.known_names:
                yield name
            elif name not in self.paths:
                yield from self._list_unread_names(value)

    def _list_candidates(self, documents: Documents, is_checked: Mask) -> dict[int, list[tuple[str, ...]]]:
        """Return the documents that need the parser, each with its missing fields. Searching their text rules out most."""
        is_missing = documents.cells.shape[list(self._alternatives)] == MISSING
        incomplete = np.flatnonzero(is_checked & is_missing.any(axis=0))
        if not len(incomplete):
            return {}
        texts = _read_texts(documents, incomplete)
        has_other_name = self.find_other_names(documents, incomplete)
        candidates: dict[int, list[tuple[str, ...]]] = {}
        for paths, lacks_value in zip(self._alternatives.values(), is_missing[:, incomplete], strict=True):
            if len(rows := np.flatnonzero(lacks_value & has_other_name)):
                is_null = find_matches(texts.take(rows), rf'"{re.escape(paths[0].rpartition(".")[2])}": ?null')
                for document in incomplete[rows[~is_null]].tolist():
                    candidates.setdefault(document, []).append(paths)
        return candidates

    def _may_be_renamed(self, record: Any, paths: tuple[str, ...]) -> bool:
        parent = self.find_gap(record, paths[0])
        return parent is not None and not parent.keys() <= self.known_names

    def find_gap(self, record: Any, path: str) -> dict[str, Any] | None:
        """Return the object that lacks the next step of a path, if the record has none of its aliases either."""
        parent = record
        for step in path.split("."):
            if not isinstance(parent, dict):
                break
            if step not in parent:
                return None if any(has_path(record, one) for one in self._paths_and_aliases[path]) else parent
            parent = parent[step]
        return None


def _read_texts(documents: Documents, chosen: I64) -> pa.Array:
    return spans_to_arrow(documents.records.value.take(documents.row[chosen]), pa.large_binary())
