"""Failpoints: named places in the code where tests kill a process, raise an error or pause a thread.

They are off, without measurable cost, unless FLUVIAL_FAILPOINTS names some: ``NAME=ACTION[@N]``, comma separated. The action
happens once, when the place is reached for the N-th time (default 1):

    FLUVIAL_FAILPOINTS="sink.between-write-and-commit=kill@3,worker.between-publish-and-ack=pause:2.5" fluvial run

``kill`` sends SIGKILL, ``raise`` raises a `FailpointError`, ``pause:SECONDS`` pauses the thread that reached the place.
"""

import os
import re
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.errors import FluvialError, SettingsError

VARIABLE = "FLUVIAL_FAILPOINTS"
NAMES = frozenset(
    {
        "worker.between-fold-and-publish",  # the state is ahead of the published results
        "worker.between-publish-and-ack",  # Kafka has the results, the source offset is not committed
        "checkpoint.amid-chunks",  # some chunks are sent, and may be in Kafka
        "checkpoint.between-chunks-and-manifest",  # all chunks are in Kafka, no manifest refers to them
        "checkpoint.between-manifest-and-clean-up",  # the new checkpoint is valid, the old chunks still exist
        "sink.between-write-and-commit",  # Cassandra has the rows, the offset is not committed
        "copier.before-commit",  # Kafka has the events and the position, the transaction is open
        "copier.after-commit",  # it is committed, the copier has not noted that
        "dead-letters.before-commit",  # dead letters are sent and marked, the transaction is open
        "dead-letters.after-commit",  # it is committed, the caller has no result yet
        "archive.before-publish",  # a file is complete, but readers do not see it
        "archive.before-rename",  # a file is in HDFS, but has a hidden name
        "archive.after-publish",  # readers see it, the archiver has no result yet
        "operation.after-step",  # a step of an edit, resize, restore or undo is done, and the journal says so
        "apply.amid-new-copy",  # the replaced copy of an external topic is deleted, the new one is incomplete
        "restore.amid-rows",  # views that continue a snapshot have only some of their rows
        "apply.amid-refill",  # a table that Cassandra has lost has some of its rows again
        "apply.after-alterations",  # tables and topics are altered, services leave the views out
        "apply.after-seed",  # the state after a part of the archive is stored, services leave the views out
        "apply.after-start",  # the workers may rebuild, the old rows are still there
        "apply.amid-differences",  # an edited view has replaced its deployed version, but only some of its rows
        "apply.after-resolutions",  # Kafka has the resolutions of a removed rule's alerts, the table does not
        "apply.before-release",  # the new rows of a rebuild are complete, but sinks still leave them out
        "apply.amid-replaced-table",  # a table is dropped; the second time, it is created again but lacks its grants
        "conversion.after-step",  # a part of the conversion of a deployment of an earlier release is done
        "lease.before-commit",  # a command has sent a record of the deployment, the transaction is open
        "resize.after-seals",  # the views wait, and the resize can still be undone
        "resize.after-commit",  # the views wait, and the new tasks have their seeds
        "publisher.before-delivery-report",  # Kafka may have the records, the caller has no result yet
    }
)
_CLAUSE = re.compile(
    r"(?P<name>[a-z.-]+)=(?P<action>kill|raise|pause:(?P<seconds>[0-9]+(\.[0-9]+)?))(@(?P<at>[1-9][0-9]*))?"
)


class FailpointError(FluvialError):
    """Raised by the action ``raise``."""


@dataclass(slots=True)
class _Point:
    action: str
    seconds: float
    left: int


_armed: dict[str, _Point] = {}


def arm(environ: Mapping[str, str]) -> None:
    """Activate the failpoints that the environment names, and deactivate all others.

    Raises:
        SettingsError: a name is unknown, or the syntax is wrong.
    """
    _armed.clear()
    for clause in filter(None, (c.strip() for c in environ.get(VARIABLE, "").split(","))):
        match = _CLAUSE.fullmatch(clause)
        if match is None:
            raise SettingsError(
                f"{VARIABLE}: {clause!r} is not a failpoint", hint="use NAME=kill|raise|pause:SECONDS[@N]"
            )
        if match["name"] not in NAMES:
            raise SettingsError(
                f"{VARIABLE}: unknown failpoint {match['name']}", hint=f"available: {', '.join(sorted(NAMES))}"
            )
        action = match["action"].partition(":")[0]
        _armed[match["name"]] = _Point(action, float(match["seconds"] or 0), int(match["at"] or 1))


def hit(name: str) -> None:
    """Run the action of a failpoint if it is active.

    Raises:
        FailpointError: the action is ``raise``.
    """
    if _armed:
        _reach(name)


def _reach(name: str) -> None:
    point = _armed.get(name)
    if point is None:
        return
    point.left -= 1
    if point.left != 0:
        return
    if point.action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if point.action == "raise":
        raise FailpointError(f"failpoint {name}", hint=f"requested by {VARIABLE}")
    time.sleep(point.seconds)
