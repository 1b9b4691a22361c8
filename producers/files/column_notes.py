"""Collects notes for the user about the columns of an import. None of them stops the import.

The notes say which columns of the files are left out, which columns of the table stay empty, which seem to mix formats, and where
the conversion changes a value, such as 007 to 7.
"""

from collections.abc import Iterator
from pathlib import Path

from fluvial.producers.convert.values import cell_texts
from fluvial.producers.files.column_formats import ColumnFormats
from fluvial.producers.files.events import EventRows
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.rejections import quoted
from fluvial.producers.files.source_files import Chunk, SourceFile, comparable_name, list_names
from fluvial.producers.files.value_changes import find_change

# JSON may use data as keys, so the number of paths needs a limit.
MAX_UNREAD_PATHS = 1_000


class ColumnNotes:
    """Observes all chunks of an import. Each column gets one note about its values."""

    def __init__(self, plan: ImportPlan) -> None:
        self._plan = plan
        self._sql_fields = [field for field in plan.fields if field.sql_type is not None]
        self._formats: dict[Path, ColumnFormats] = {}
        self._unread_paths: dict[str, None] = {}
        self._filled_names = {*plan.constants, *plan.hashes, *plan.joined}
        self._changes: dict[str, str] = {}

    def add(self, source: SourceFile, chunk: Chunk, events: EventRows) -> None:
        """Add a chunk, and the events that it has become."""
        self._formats.setdefault(source.file.path, ColumnFormats(self._plan)).add(chunk)
        # Only for SQL tables: an event with an Avro schema of its own is expected to take just some columns.
        if self._sql_fields and len(self._unread_paths) < MAX_UNREAD_PATHS:
            self._unread_paths |= dict.fromkeys(_list_unread_paths(source, chunk))
        for field in self._sql_fields:
            cells = chunk.columns.get(self._plan.columns.get(field.name, ""))
            if cells is None or cells.null_count == len(cells) or field.name in self._changes:
                continue
            self._filled_names.add(field.name)
            cells = cells if len(events) == len(cells) else cells.take(events.row)
            if change := find_change(field, cells, events.columns[field.name]):
                where = f"{source.file.path}, line {chunk.line[events.row[change.row]]}"
                [text] = cell_texts(cells[change.row : change.row + 1])
                self._changes[field.name] = f"{where}: {quoted(text)} in {field.name} {change.effect}. {change.hint}"

    def finish(self) -> Iterator[str]:
        """Yield the notes."""
        for path, formats in self._formats.items():
            for contradiction in (*formats.list_contradictions(), *formats.list_mixed_units()):
                yield f"{path}: {contradiction.problem}; {contradiction.hint}"
        yield from self._changes.values()
        if self._unread_paths:
            paths = list_names([path if path.isprintable() else quoted(path) for path in self._unread_paths])
            yield f"left out, because the table has no such column: {paths}. To keep one, declare it or use --map"
        if empty_names := [field.name for field in self._sql_fields if field.name not in self._filled_names]:
            yield f"no line has a value for {list_names(empty_names)}"


def _list_unread_paths(source: SourceFile, chunk: Chunk) -> list[str]:
    if chunk.list_paths is not None:
        return chunk.list_paths(chunk.columns.keys())
    paths = source.available()
    read = {comparable_name(name) for name in chunk.columns if name not in paths}
    # Parquet lists a struct as well as its members.
    return [
        path
        for path in paths
        if path not in chunk.columns
        and comparable_name(path) not in read
        and not any(name.startswith(f"{path}.") for name in chunk.columns)
        and not any(path.startswith(f"{name}.") and cells.type.num_fields for name, cells in chunk.columns.items())
    ]
