"""Finishes a committed resize from its seeds. It needs no declarations, and can be repeated.

The seeds have the state of the new tasks, and become their first checkpoints. One further seed has the "last output": the results
of the epoch that the resize has finished in memory, which are only published now. All are stored under the number of the seal.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import AcceptedLoss, DeploymentRecord, Rebuild, RebuildInput
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.deployment.changes import ChangeError
from fluvial.operations.apply.resize.last_output import LAST_OUTPUT, decode_last_output
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, seed_name
from fluvial.stream_apps.checkpoints.opening import open_checkpoints_for_writing
from fluvial.stream_apps.checkpoints.store import CheckpointStore, contested_error
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.publishing import wait_for_deliveries

# In the seed of the last output: the topics of the other seeds.
TOPICS = "topics"
# Also in that seed: the topics of the tables that were moved with split keys.
SPLIT_TOPICS = "split_topics"
States = Mapping[StateId, Mapping[str, Any]]


def locate_seed(settings: Settings, topic: str, partition: int, seal: int) -> StateId:
    """Return where a resize stores the first state of a task."""
    return StateId(seed_name(topic, seal), partition, settings.worker.generation)


async def write_states(store: CheckpointStore, publisher: Publisher, states: States) -> None:
    """Store states at offset 0, all at once: each takes several round trips to Kafka."""
    await asyncio.gather(*(store.send(publisher, place, 0, state) for place, state in states.items()))
    for place in await store.confirm(publisher, states):
        raise contested_error(place)


async def install_seeds(settings: Settings, deployment: DeploymentRecord, division: Division) -> DeploymentRecord:
    """Publish the last output, and make the seeds checkpoints. Return the record with which workers continue them."""
    store = open_checkpoints_for_writing(settings)
    [last_output] = _load_all(store, [locate_seed(settings, LAST_OUTPUT, 0, deployment.seal)])
    tasks = [(topic, task) for topic in last_output[TOPICS] for task in range(division.tasks)]
    seeds = _load_all(store, [locate_seed(settings, *task, deployment.seal) for task in tasks])
    checkpoints = {StateId(*task, settings.worker.generation): seed for task, seed in zip(tasks, seeds, strict=True)}
    async with open_publisher(settings.kafka) as publisher:
        await wait_for_deliveries(await publish_output(list(decode_last_output(last_output)), publisher))
        await write_states(store, publisher, checkpoints)
    rebuilds = _describe_rebuilds(deployment, checkpoints)
    for topic in last_output.get(SPLIT_TOPICS, ()):
        # The table and its views wait for the next plan, which rebuilds them.
        for name in checkpoints[StateId(division.name_task_topic(topic), 0, settings.worker.generation)]["components"]:
            rebuild = with_split_keys(rebuilds[name], topic) if name.startswith(TABLE_PREFIX) else rebuilds[name]
            rebuilds[name] = rebuild.with_status("paused")
    for name in rebuilds:
        if name.startswith(TABLE_PREFIX):
            store.drop_listed_table(name.removeprefix(TABLE_PREFIX), first_partition=division.tasks)
    return replace(deployment.with_rebuilds(rebuilds), division=division)


def with_split_keys(rebuild: Rebuild, topic: str) -> Rebuild:
    """Return a table's rebuild record with a "split" loss, for which `fluvial apply` brings each key's rows together."""
    loss = AcceptedLoss("split", topic, f"the records of {topic} that were in other partitions than their keys")
    return replace(rebuild, losses=(loss,))


def _load_all(store: CheckpointStore, places: list[StateId]) -> list[dict[str, Any]]:
    seeds = store.load(places)
    for place in (place for place in places if place not in seeds):
        raise LostSeedError(f"the moved state of {place} is lost", hint="run `fluvial apply` again")
    return [seeds[place] for place in places]


class LostSeedError(ChangeError):
    """A committed resize cannot be finished."""


def _describe_rebuilds(deployment: DeploymentRecord, checkpoints: States) -> dict[str, Rebuild]:
    """Return rebuild records by which workers know that the new logs lack the earlier records."""
    inputs = defaultdict[str, list[RebuildInput]](list)
    rebuilds = {}
    for place, state in checkpoints.items():
        offsets = (0,) * state["partitions"]
        for name, component in state["components"].items() if place.partition == 0 else ():
            inputs[name].append(RebuildInput(place.topic, offsets, offsets, deployment.seal))
            old: Rebuild = deployment.view_rebuild(name)
            if name.startswith(TABLE_PREFIX):
                table = deployment.table_rebuild(name)
                moved_seed = 0 if table.has_rewritten_rows else deployment.seal
                old = replace(table, combines_partitions=True, moved_seed=moved_seed)
            rebuilds[name] = replace(
                old,
                digest=component["fingerprint"],
                raised_by=component["generation"] - place.generation,
                status="done",
                archive="",
                inputs=tuple(inputs[name]),
            )
    return rebuilds
