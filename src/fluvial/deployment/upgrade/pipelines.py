"""Recognises what the pipelines of releases up to 0.6 have left, and keeps other code from discarding it. The functions block.

In these releases, a pipeline was not a view: it had its own kind of state in the checkpoints, and its own kind of Cassandra
table. Services refuse such a deployment until `fluvial apply` has converted it. A "rekeyed topic" is a copy of a topic under
another record key.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fluvial.base.cassandra.names import protect_name
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.errors import CheckpointError, ProvisioningError, TransportError, UnknownFormatError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.plan.upgrade.conversion_record import read_conversion

RULE_PREFIX = "alert:"
COPY_PREFIX = "rekey:"
_ROW_COLUMNS = frozenset({"window_start", "window_end", "final", "generation", "source_partition", "source_offset"})
_HINT = "stop the services of the former release, and run `fluvial plan` and `fluvial apply`, which converts it"


class UnconvertedError(ProvisioningError):
    """The deployment still has the pipelines of an earlier release."""


@dataclass(frozen=True, slots=True)
class PipelineState:
    """A component of a checkpoint that belongs to a pipeline or a rekeyed topic, its ``owner``.

    Attributes:
        topic, topic_id: what it has read. The id may be unknown.
        has_neighbours: whether that checkpoint also has tables or views.
        copies_rows: whether it copies the rows of a pipeline into another topic.
    """

    name: str
    owner: str
    generation: int
    topic: str
    topic_id: str
    has_neighbours: bool
    copies_rows: bool


def read_pipeline_states(settings: Settings, deployment: DeploymentRecord) -> list[PipelineState]:
    """Return the states of pipelines in the checkpoints, unless a later generation has replaced them.

    Raises:
        CheckpointError, TransportError: Kafka does not answer.
    """
    states = []
    for stored in read_all_checkpoints(settings):
        if stored.place.is_seed or not (manifests := stored.complete()):
            continue
        values = manifests[0].manifest.values
        components = values.get("components", {})
        names = {name for name, component in components.items() if _is_of_pipeline(name, component["owner"], values)}
        # A resize has moved the tables and views out of an older checkpoint.
        has_neighbours = names != components.keys() and values.get("division", 0) >= deployment.division.number
        for name in sorted(names):
            owner = components[name]["owner"]
            generation = components[name].get("generation", stored.place.generation)
            if generation >= deployment.generation(owner) or not deployment.is_removed(owner):
                topic_id = values.get("topic_id") or ""
                copies_rows = name.startswith(COPY_PREFIX) and components[name]["head"] != name
                states.append(
                    PipelineState(name, owner, generation, stored.place.topic, topic_id, has_neighbours, copies_rows)
                )
    return states


def _is_of_pipeline(name: str, owner: str, checkpoint: Mapping[str, Any]) -> bool:
    # Release 0.1 had neither views nor descriptions.
    descriptions = checkpoint.get("declared")
    return (
        descriptions is None or name.startswith((RULE_PREFIX, COPY_PREFIX)) or "window" in descriptions.get(owner, ())
    )


def list_pipeline_tables(session: Any, keyspace: str) -> dict[str, Any]:
    """Return the driver's description of each Cassandra table with the columns of a pipeline, by name."""
    described = session.cluster.metadata.keyspaces.get(keyspace)
    return {
        name: table
        for name, table in sorted(described.tables.items() if described else ())
        if table.columns.keys() >= _ROW_COLUMNS and "fluvial_id" not in table.columns
    }


def has_rows(session: Any, keyspace: str, table: str) -> bool:
    """Return whether a Cassandra table has any row. Raises the errors of the driver."""
    query = f"SELECT window_start FROM {protect_name(keyspace)}.{protect_name(table)} LIMIT 1"  # noqa: S608 -- quoted
    return session.execute(query).one() is not None


def require_converted_tables(session: Any, keyspace: str, views: Iterable[str]) -> None:
    """Raise an `UnconvertedError` if the table of a view still has the rows of a pipeline."""
    for name in sorted(list_pipeline_tables(session, keyspace).keys() & views):
        if has_rows(session, keyspace, name):
            raise UnconvertedError(
                f"Cassandra table {name} has the rows of a pipeline of an earlier release", hint=_HINT
            )


def require_converted(settings: Settings) -> None:
    """Raise an `UnconvertedError` if a deployment without stored declarations has pipelines, or is being converted."""
    if read_conversion(settings) is not None:
        raise UnconvertedError(
            "the conversion of the deployment's pipelines is unfinished", hint="run `fluvial apply` again"
        )
    try:
        states = read_pipeline_states(settings, read_deployment(settings))
    except UnknownFormatError:
        raise
    except CheckpointError, TransportError:  # only workers need the permission to read checkpoints
        return
    if states:
        raise UnconvertedError(
            f"the deployment has pipelines of an earlier release, such as {states[0].owner}, so nothing was changed",
            hint=_HINT,
        )
