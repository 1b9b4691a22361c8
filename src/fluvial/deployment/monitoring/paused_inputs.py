"""Reads the notes that services attach to their offset commits, for `fluvial status`.

A note says that the service has paused a partition at a bad range, or that one of its background tasks keeps failing. A user ends
a pause by "passing" the range, which lets the service go on. A service's "role" is "worker", "sink" or "copier".
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from fluvial.base.transport.commit_notes import CommitNotes
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.readers import list_readers


class ServiceNotes(NamedTuple):
    """The notes of a worker, sink or copier in a partition of the topic that it reads."""

    role: str
    topic: str
    notes: CommitNotes


@dataclass(frozen=True, slots=True)
class PausedInput:
    """A topic in which services of one ``role`` have paused a number of ``partitions``. ``topic`` is its name in dead letters.

    Attributes:
        read_topic: the topic that the services actually read, which may be a task topic or an external one.
        readers: the views that get no new rows from it.
        problem: the range and the first error in one of the partitions.
    """

    topic: str
    role: str
    read_topic: str
    partitions: int
    readers: tuple[str, ...]
    problem: str
    remedy: str


@dataclass(frozen=True, slots=True)
class FailingTask:
    """A background task that has kept failing with one error for ``seconds``.

    ``consequence`` says what does not work meanwhile. ``subjects`` are the topics or views for which the task fails; if there are
    none, it fails entirely.
    """

    role: str
    consequence: str
    subjects: tuple[str, ...]
    seconds: float
    error: str


def find_paused_inputs(
    catalog: Catalog, all_notes: Iterable[ServiceNotes], passed: PassedRanges
) -> tuple[PausedInput, ...]:
    """Return the pauses whose bad ranges no user has passed yet. It only blocks if a service has paused."""
    paused = [(role, topic, notes.bad_range) for role, topic, notes in all_notes if notes.bad_range]
    if paused:
        passed.refresh()
    ranges_by_reader = defaultdict(list)
    for role, topic, bad_range in paused:
        if not passed.covers(bad_range):
            ranges_by_reader[role, topic].append(bad_range)
    inputs = []
    for (role, topic), ranges in ranges_by_reader.items():
        first = ranges[0]
        if role == "sink":
            readers = [name for name, result in catalog.results.items() if result.result_topic == topic]
        else:
            readers = [name for name in list_readers(catalog, first.topic) if name in catalog.results]
        inputs.append(PausedInput(first.topic, role, topic, len(ranges), tuple(readers), first.problem, first.remedy))
    return tuple(inputs)


def find_failing_tasks(all_notes: Iterable[ServiceNotes]) -> tuple[FailingTask, ...]:
    """Return one entry for each task of a role, with its oldest failure."""
    failures_by_task = defaultdict(list)
    for role, _, notes in all_notes:
        for failure in notes.failures:
            failures_by_task[role, failure.consequence].append(failure)
    tasks = []
    for (role, consequence), failures in failures_by_task.items():
        oldest = max(failures, key=lambda failure: failure.seconds)
        subjects = tuple(sorted({failure.subject for failure in failures} - {""}))
        tasks.append(FailingTask(role, consequence, subjects, oldest.seconds, oldest.error))
    return tuple(tasks)
