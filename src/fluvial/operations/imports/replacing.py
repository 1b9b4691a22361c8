"""Checks that a table and some files are fit for ``fluvial import --replace``."""

from collections.abc import Sequence

from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog


def find_replaced_table(catalog: Catalog, topic: str, sources: Sequence[SourceFile]) -> SqlTable:
    """Return the table of a topic.

    Raises:
        ImportFileError: the events in the files cannot replace those of the table.
    """
    table = next((table for table in catalog.tables.values() if table.topic == topic), None)
    if table is not None and table.primary_key:
        raise ImportFileError(
            f"{table.name} has a primary key, so its rows replace each other without --replace", hint="remove --replace"
        )
    if table is None or not table.identity:
        raise ImportFileError(
            f"{table.name if table else topic} has no identity, so --replace cannot tell which event a line corrects",
            hint="give the table an identity; or DELETE the wrong events, and import the file without --replace",
        )
    if table.source is not None:
        raise ImportFileError(
            f"{table.name} is a copy of the external topic {table.source.topic}, so a new copy would lose the corrections",
            hint="INSERT its rows into a table without the option external, and correct them there",
        )
    for source in sources:
        if source.has_parts:
            raise ImportFileError(
                f"{source.file.path}: a line of this format may be only a part of an event, but --replace takes whole events",
                hint="write the corrected events as CSV, JSON or Parquet, with all their columns",
            )
    return table
