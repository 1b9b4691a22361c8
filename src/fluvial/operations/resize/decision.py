"""Decides whether a sealed resize is committed or undone, if two runs of `fluvial apply` try both at once.

Kafka has no conditional write. So each run appends a proposal to the deployment topic, and the first one for a seal counts.
The functions block, and raise `TransportError` if Kafka fails.
"""

from dataclasses import asdict
from uuid import uuid4

from fluvial.formats.division import Division
from fluvial.settings import Settings
from fluvial.transport.deployment import open_worker_records

_PREFIX = "resize-decision|"


def propose_division(settings: Settings, seal: int, division: Division | None) -> Division | None:
    """Propose to commit a division, or with None to undo the resize. Return the proposal that counts."""
    proposal = {"division": asdict(division) if division else None}
    # A key of its own keeps it through compaction.
    open_worker_records(settings).write({f"{_PREFIX}{seal}|{uuid4().hex}": proposal})
    return read_committed_division(settings, seal)


def read_committed_division(settings: Settings, seal: int) -> Division | None:
    """Return the division that follows a seal; None unless its resize is committed."""
    for key, proposal in open_worker_records(settings).read_all():
        if key.startswith(f"{_PREFIX}{seal}|"):
            return Division(**proposal["division"]) if proposal["division"] else None
    return None
