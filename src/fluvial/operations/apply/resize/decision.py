"""The commit of a sealed resize. Before it, the next `fluvial apply` undoes an interrupted resize; after it, it finishes that.

The functions block, and raise `FluvialError` if Kafka fails.
"""

from dataclasses import asdict

from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import open_worker_records
from fluvial.settings import Settings

_PREFIX = "resize-decision|"


def commit_division(settings: Settings, seal: int, division: Division) -> None:
    """Record that the seeds of a division are complete."""
    open_worker_records(settings).write_fenced({f"{_PREFIX}{seal}|commit": {"division": asdict(division)}})


def read_committed_division(settings: Settings, seal: int) -> Division | None:
    """Return the division that follows a seal; None unless its resize is committed."""
    # Of several decisions, the first counts. One without a division undoes the resize.
    for key, decision in open_worker_records(settings).read_all():
        if key.startswith(f"{_PREFIX}{seal}|"):
            return Division(**decision["division"]) if decision["division"] else None
    return None
