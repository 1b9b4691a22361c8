"""The record of an unfinished conversion, in the deployment topic, and the SQL that conversions have generated.

A conversion is the part of an upgrade that replaces the pipelines of an earlier release by views. It copies the pipelines' rows
from Cassandra into new tables, and its record lets an interrupted command continue. The generated SQL declares these tables. No
file of the user has it, so each plan takes it from the deployment.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from fluvial.base.formats.versions import CONVERSION
from fluvial.base.transport.deployment import open_worker_records
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import SqlSource
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE

_KEY = "conversion"


@dataclass(frozen=True, slots=True)
class Conversion:
    """What a command needs to continue a conversion once the tables of the pipelines are gone.

    Attributes:
        stage: "copying": nothing of the pipelines has changed, and a repetition begins anew. "copied": Kafka has verified
            copies of their rows. "replaced": their tables and states are gone, and an ordinary apply is left.
        sql: the generated SQL, including that of earlier conversions.
        copy_topics: the topics of the tables that this conversion has generated.
        views: the views that take the place of pipelines.
        tables: the stored tables that it fills, or that those views read.
        generations: by the name of a pipeline, rekeyed topic or alert view, a generation above all that it has used.
        checkpoint_topics: the topics whose checkpoints have nothing but the states of pipelines.
        obsolete_topics: the topics that are deleted in the end.
    """

    stage: Literal["copying", "copied", "replaced"]
    sql: str
    copy_topics: Sequence[str]
    views: Sequence[str]
    tables: Sequence[str]
    generations: Mapping[str, int]
    checkpoint_topics: Sequence[str]
    obsolete_topics: Sequence[str]


def read_conversion(settings: Settings) -> Conversion | None:
    """Return the unfinished conversion, if there is one. Blocking; raises like `read_deployment`."""
    return decode_conversion(open_worker_records(settings).read_encoded().get(_KEY, b"null"))


def decode_conversion(value: bytes) -> Conversion | None:
    """Return what `store_conversion` has written."""
    if (document := CONVERSION.parse(value, "the deployment topic")) is None:
        return None
    return Conversion(**CONVERSION.remove_version(document, "the deployment topic"))


def store_conversion(settings: Settings, conversion: Conversion | None) -> None:
    """Replace the record, for the holder of the lease. None ends the conversion. Blocking; raises like `store_deployment`."""
    document = conversion and CONVERSION.add_version(asdict(conversion))
    open_worker_records(settings).write_fenced({_KEY: document})


def list_generated_sources(settings: Settings, applied: Iterable[SqlSource]) -> list[SqlSource]:
    """Return the generated SQL that belongs to any declarations of a deployment, if there is any. Blocking."""
    conversion = read_conversion(settings)
    if conversion is not None and conversion.stage != "copying":
        return as_sources(conversion.sql)
    return [source for source in applied if source.file == GENERATED_FILE]


def as_sources(sql: str) -> list[SqlSource]:
    """Return some generated SQL as a file, so that snapshots keep it."""
    return [SqlSource(GENERATED_FILE, sql, is_file=True)] if sql else []
