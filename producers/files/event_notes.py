"""Warns of valid events of an import that a table will not show as the user expects.

These are duplicates, rows that replace each other, changed values, texts that were encoded twice, and keys with decomposed
accents. No warning stops an import, because each case can be intended: an export can have several versions of a post, and a post
can quote a damaged text.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from fluvial.base.formats.avro.sql_types import MICROS
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import I64, is_null
from fluvial.producers.convert.accents import compose, is_composed
from fluvial.producers.convert.mojibake import find_mojibake, repair_text
from fluvial.producers.convert.values import bytes_of, cell_texts, decoded_array
from fluvial.producers.event_topics import EventIdentity
from fluvial.producers.files.column_notes import ColumnNotes
from fluvial.producers.files.conflicts import describe_lines, hash_columns, identity_fields
from fluvial.producers.files.events import EncodedEvents
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.source_files import Chunk, SourceFile

# So many entries take 56 MB. Beyond that, identities are sampled by their hash, so that equal ones stay together.
MAX_EVENTS = 1 << 21
_ENTRY = np.dtype([("identity", np.uint64), ("content", np.uint64), ("file", np.int32), ("line", np.int64)])


class EventNotes:
    """Observes all events of an import."""

    def __init__(self, plan: ImportPlan, identity: EventIdentity | None) -> None:
        self._finder: _DuplicateFinder | None = None
        if plan.table is not None and plan.table.primary_key:
            self._finder = _ReplacementFinder(plan.table)
        elif identity is not None and not identity_fields(plan):  # `ConflictFinder` compares readings
            self._finder = _CorrectionFinder(identity) if plan.replaces else _DuplicateFinder(identity)
        self._column_notes = ColumnNotes(plan)
        self._file_numbers: dict[Path, int] = {}
        self._text_fields = [field.name for field in plan.fields if field.kind in ("text", "texts")]
        self._text_note = ""
        key_names = {plan.key, *((*identity.scope, *identity.choices) if identity else ())}
        key_names.update(() if plan.table is None else plan.table.record_key)
        key_fields = (f for f in plan.fields if f.name in key_names and f.kind == "text" and not plan.repair_text)
        self._key_columns = [column for field in key_fields for column in plan.columns_of(field.name)]
        self._accent_note = ""

    def add(self, source: SourceFile, chunk: Chunk, events: EncodedEvents) -> None:
        """Add a chunk and its events."""
        path = source.file.path
        self._column_notes.add(source, chunk, events.accepted)
        file_number = self._file_numbers.setdefault(path, len(self._file_numbers))
        if self._finder is not None:
            self._finder.add(file_number, chunk.line[events.accepted.row], events)
        for name in self._text_fields:
            if not self._text_note and (word := find_mojibake(events.accepted.columns[name])):
                self._text_note = (
                    f"{path}: {name} seems to be encoded twice. "
                    f"To import {word[:60]!r} as {repair_text(word)[:60]!r}, add --repair-text"
                )
        self._accent_note = self._accent_note or self._describe_decomposed_key(path, chunk)

    def _describe_decomposed_key(self, path: Path, chunk: Chunk) -> str:
        """Return a note if a key looks like another one, which the table may have."""
        for name in filter(chunk.columns.__contains__, self._key_columns):
            cells = decoded_array(chunk.columns[name])
            for text in () if is_composed(bytes_of(cells)) else cell_texts(cells):
                if text != compose(text):
                    return (
                        f"{path}: {name} has decomposed accents, so {text[:60]!a} is another key than "
                        f"{compose(text)[:60]!a}. To compose them, add --repair-text"
                    )
        return ""

    @property
    def conflicts(self) -> int:
        """After `finish`: how many events were seen with the identity of an earlier one, but other values."""
        return 0 if self._finder is None or isinstance(self._finder, _ReplacementFinder) else self._finder.conflicts

    def finish(self) -> list[str]:
        """Return the notes."""
        repeated = self._finder.describe(list(self._file_numbers)) if self._finder else ()
        notes = [f"{where}: {note}" for where, note in repeated]
        notes += [self._text_note, self._accent_note, *self._column_notes.finish()]
        return list(filter(None, notes))


class _DuplicateFinder:
    """Finds events with the same identity, from a hash of the identity and a hash of the content of each event.

    Subclasses only choose another identity, or word the note differently in `_explain`.
    """

    def __init__(self, identity: EventIdentity) -> None:
        self._identity = identity
        self.conflicts = 0
        self._parts = [np.zeros(0, _ENTRY)]
        # One of this many identities is kept.
        self._sampling = 1

    def add(self, file_number: int, lines: I64, events: EncodedEvents) -> None:
        entries = np.zeros(len(events), _ENTRY)
        entries["content"] = hash_spans(events.values)
        entries["file"] = file_number
        entries["line"] = lines
        scope = [events.columns[name] for name in sorted(self._identity.scope)]
        has_identity = np.zeros(len(events), np.bool_)
        for position, name in enumerate(self._identity.choices):
            decides = ~has_identity & ~is_null(events.columns[name])
            entries["identity"][decides] = hash_columns([*scope, events.columns[name]])[decides] + np.uint64(position)
            has_identity |= decides
        self._parts.append(entries[has_identity & (entries["identity"] % self._sampling == 0)])
        if sum(map(len, self._parts)) > MAX_EVENTS:
            self._thin_out()

    def _thin_out(self) -> None:
        entries = np.concatenate(self._parts)
        identities = np.sort(entries["identity"])  # `np.unique` uses a hash table, which is slower here
        if np.count_nonzero(identities[1:] != identities[:-1]) >= MAX_EVENTS // 2:
            self._sampling *= 2
            self._parts = [entries[entries["identity"] % self._sampling == 0]]
        else:  # most events are duplicates, and sampling could miss their few identities
            self._parts = [np.sort(entries, order="identity")[: MAX_EVENTS // 2]]

    def describe(self, paths: Sequence[Path]) -> Iterator[tuple[str, str]]:
        """Yield the place of two lines and a note: once for different events with one identity, and once for equal events."""
        entries = np.concatenate(self._parts)
        entries = entries[np.argsort(entries["identity"], kind="stable")]
        repeats = np.flatnonzero(entries["identity"][1:] == entries["identity"][:-1])
        differs = entries["content"][repeats] != entries["content"][repeats + 1]
        self.conflicts = int(np.count_nonzero(differs))
        for kind, positions in (("different", repeats[differs]), ("equal", repeats[~differs])):
            if not len(positions):
                continue
            position = positions[entries["line"][positions + 1].argmin()]
            first, second = ((paths[entry["file"]], int(entry["line"])) for entry in entries[position : position + 2])
            count = f"{len(positions):,} found" + (" in a sample" if self._sampling > 1 else "")
            yield describe_lines(first, second), self._explain(kind, count)

    def _explain(self, kind: str, count: str) -> str:
        names = [*sorted(self._identity.scope), " or ".join(self._identity.choices)]
        fields = " and ".join(name for name in dict.fromkeys(names) if name != MICROS)
        others = "duplicates" if kind == "equal" else "conflicts"
        return (
            f"{kind} events have the same {fields}. Only the first one counts, and the others are {others} "
            f"({count}). If they are separate events, fill {self._identity.choices[0]} from "
            "columns that tell them apart, with --map or --hash"
        )


class _CorrectionFinder(_DuplicateFinder):
    """Finds the events of an import with ``--replace`` that replace each other."""

    def _explain(self, kind: str, count: str) -> str:
        if kind == "equal":
            return super()._explain(kind, count)
        return f"different events have the same identity, so only one stays ({count}). Import only the right ones again"


class _ReplacementFinder(_DuplicateFinder):
    """Finds the rows of a changing table that replace each other. With another version, that is their purpose."""

    def __init__(self, table: TableRules) -> None:
        self._names = [*table.primary_key, *table.version]
        scope = {*self._names[1:], *([MICROS] if table.time in self._names else [])}
        super().__init__(EventIdentity(frozenset(scope), (self._names[0],)))

    def _explain(self, kind: str, count: str) -> str:
        return (
            f"{kind} rows have the same {' and '.join(self._names)}, so the last one replaces the others ({count}). "
            "If they are separate rows, add a column that tells them apart to the PRIMARY KEY"
        )
