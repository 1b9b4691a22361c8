"""Stores and reads the applied declarations: those that `fluvial apply` has written to the deployment topic.

Services run the applied declarations, whatever their local files say. SQL is stored as text, and topics with their schemas. The
code of Python functions is run from files, so the planner only gets a `FunctionOutline` of each: its name, the digest of its
code, and its types. All this is one JSON document, which is compressed and split over several Kafka records.
"""

import json
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from itertools import batched
from typing import Any, Self

from fluvial.base.formats.versions import DECLARATIONS
from fluvial.base.transport.deployment import (
    DeploymentRecord,
    open_worker_records,
    read_deployment,
    read_deployment_topic,
    store_deployment,
)
from fluvial.errors import PipelineError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import SqlSource
from fluvial.stream_apps.declare.external import External
from fluvial.stream_apps.declare.sql.functions import FunctionOutline
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import decode_sql, list_python_files

# The compressed text is split into parts below Kafka's usual limit for a record. One transaction writes them all.
PART_CHARACTERS = 500_000
_PART_KEY = "declarations|{}"
# A deployment without stored declarations may have the applied files under this key, if it has a storage for snapshots.
_LEGACY_KEY = "declarations"


@dataclass(frozen=True, slots=True)
class AppliedDeclarations:
    """What a deployment runs.

    Attributes:
        sql: the texts of its SQL files, including the shipped ones, and those that Python has supplied.
        topics: the topics that Python files declare. ``schemas`` has the Avro schema of each.
        python_files: the text of each Python file, by its name. Only snapshots need the texts, so a deployment without a storage
            has none.
        is_followed: whether `fluvial apply` has seen all running workers switch to these declarations.
        replaced: the previous declarations, which gateways use until ``is_followed`` is true. A worker that has not switched yet
            would drop the values of a new column.
    """

    sql: tuple[SqlSource, ...] = ()
    functions: tuple[FunctionOutline, ...] = ()
    topics: tuple[Topic, ...] = ()
    schemas: tuple[dict[str, Any], ...] = ()
    python_files: Mapping[str, str] = field(default_factory=dict)
    is_followed: bool = True
    replaced: Self | None = None

    @property
    def files(self) -> dict[str, str]:
        """The texts that a snapshot keeps, by the names of their files."""
        return {source.file: source.text for source in self.sql if source.is_file} | dict(self.python_files)

    @property
    def followed(self) -> Self | None:
        """The newest declarations to which all running workers have switched: these, or else the ``replaced`` ones."""
        return self if self.is_followed else self.replaced

    def has_same_content(self, other: Self) -> bool:
        """Return whether two sets of declarations are equal, apart from the file names, which differ between machines."""
        return self._summarize() == other._summarize()

    def _summarize(self) -> tuple[object, ...]:
        texts = sorted(source.lines for source in self.sql)
        return (
            texts,
            set(self.functions),
            describe_topics(self.topics, self.schemas),
            sorted(self.python_files.values()),
        )


def describe_topics(topics: Iterable[Topic], schemas: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return topics and schemas as JSON texts, which compare equal even if storing has turned tuples into lists."""
    return {json.dumps(one, sort_keys=True) for one in (*map(asdict, topics), *schemas)}


def list_topics(catalog: Catalog) -> tuple[tuple[Topic, ...], tuple[dict[str, Any], ...]]:
    """Return the topics that Python declares, and their schemas."""
    topics = tuple(topic for declaration in catalog.declarations for topic in declaration.topics)
    return topics, tuple(catalog.schema_of(topic.name) for topic in topics)


def describe_declarations(settings: Settings, catalog: Catalog) -> AppliedDeclarations:
    """Return what is stored for a catalog. It reads the Python files.

    Raises:
        PipelineError: a statement has no text that could be stored.
    """
    if names := [name for declaration in catalog.declarations if not declaration.sql for name in declaration.names]:
        raise PipelineError(
            f"{names[0]} cannot be deployed, because its declaration does not have its SQL text",
            hint="use the result of Declaration.from_sql unchanged, beside a separate Declaration for everything else",
        )
    topics, schemas = list_topics(catalog)
    paths = list_python_files(settings) if settings.storage.url else []
    return AppliedDeclarations(
        sql=tuple(one.sql for one in catalog.declarations if one.sql),
        functions=tuple(function.outline for function in catalog.functions),
        topics=topics,
        schemas=schemas,
        python_files={
            str(path): path.read_bytes().decode(errors="surrogateescape") for path in paths if path.is_file()
        },
    )


def list_sql_sources(files: Mapping[str, str]) -> tuple[SqlSource, ...]:
    """Return the SQL among the files of a snapshot or of an earlier release, which kept their bytes undecoded."""
    return tuple(
        SqlSource(name, decode_sql(text.encode(errors="surrogateescape"), name), is_file=True)
        for name, text in files.items()
        if name.lower().endswith(".sql")
    )


def read_revision(settings: Settings) -> tuple[DeploymentRecord, AppliedDeclarations | None]:
    """Return the deployment record, and the declarations that belong to it. Blocking; raises like `read_deployment`.

    The declarations are None before the first `fluvial init` or `apply` of this release, and after the loss of the topic.
    """
    deployment, values = read_deployment_topic(settings)
    first = DECLARATIONS.parse(values.get(_PART_KEY.format(0), "null"), "the deployment topic")
    if first is None:
        return deployment, None
    try:
        document = _unpack(
            "".join(json.loads(values[_PART_KEY.format(part)])["text"] for part in range(first["parts"]))
        )
    except KeyError, ValueError, zlib.error:  # compaction has removed a part while the topic was read
        raise TransportError("the declarations were replaced while they were read", hint="try again") from None
    return deployment, _decode(document)


def read_applied(settings: Settings) -> AppliedDeclarations | None:
    """Return the applied declarations, or None if none are stored. Blocking; raises like `read_deployment`."""
    return read_revision(settings)[1]


def read_applied_files(settings: Settings) -> dict[str, str]:
    """Return the texts of the applied files by name, also if an earlier release has recorded them. Blocking."""
    if (applied := read_applied(settings)) is not None:
        return applied.files
    record = open_worker_records(settings).read_newest(_LEGACY_KEY)
    return dict(_unpack(record["files"])) if record else {}


def store_applied(settings: Settings, applied: AppliedDeclarations) -> None:
    """Store declarations without a revision, for the holder of the lease. Blocking; raises like `store_deployment`."""
    # Writing the record too gives it the newest version, at which the services of earlier releases stop.
    store_deployment(settings, read_deployment(settings), encode_applied(applied))


def encode_applied(applied: AppliedDeclarations) -> dict[str, Any]:
    """Return the records that store declarations in the deployment topic, as JSON values by record key."""
    packed = b64encode(zlib.compress(json.dumps(asdict(applied)).encode())).decode()
    texts = list(map("".join, batched(packed, PART_CHARACTERS, strict=False)))
    header = DECLARATIONS.add_version({"parts": len(texts)})
    return {_PART_KEY.format(part): header | {"text": text} for part, text in enumerate(texts)} | {_LEGACY_KEY: None}


def _unpack(packed: str) -> Any:
    return json.loads(zlib.decompress(b64decode(packed)))


def _decode(document: Mapping[str, Any]) -> AppliedDeclarations:
    return replace(
        AppliedDeclarations(**document),
        sql=tuple(SqlSource(**source) for source in document["sql"]),
        functions=tuple(
            FunctionOutline(**one | {"parameters": tuple(one["parameters"])}) for one in document["functions"]
        ),
        topics=tuple(
            Topic(**one | {"source": one["source"] and External(**one["source"])}) for one in document["topics"]
        ),
        schemas=tuple(document["schemas"]),
        replaced=document["replaced"] and _decode(document["replaced"]),
    )
