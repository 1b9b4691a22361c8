"""Converts the interrupted operations of releases 0.4 and 0.5 into an entry of the journal, which names the unfinished command.

These releases had no journal, but separate records in the deployment topic for a pending restore and for the decision of a
resize. A resize is identified by the number of its seal, and is over once that seal is lifted. An interrupted edit needs no
entry, because the deployment record has all that its next plan needs.
"""

from collections.abc import Mapping, Sequence
from typing import Any

_PENDING_RESTORE = "pending-restore"
_RESTORE_COMMAND = "fluvial storage restore"
Entry = dict[str, Any]


def add_legacy_operation(entry: Entry | None, records: Sequence[tuple[str, Any]]) -> Entry | None:
    """Return the journal's ``entry``, completed from the deployment topic's ``records`` (keys and values, in order)."""
    newest = dict(records)
    deployment = newest.get("deployment") or {}
    if backup := newest.get(_PENDING_RESTORE, {}).get("backup"):
        entry = {"command": f"{_RESTORE_COMMAND} {backup}", "restore": {"backup": backup}}
    elif entry is None and any(map(_is_half_restored, deployment.get("rebuilds", {}).values())):
        entry = {"command": _RESTORE_COMMAND}  # only the user knows its backup
    seal = deployment.get("seal", 0)
    # Of several decisions, the first counts. One without a division undoes the resize.
    decisions = [value["division"] for key, value in records if key.startswith(f"resize-decision|{seal}|")]
    if decisions and seal > deployment.get("lifted_seal", 0):
        entry = (entry or {"command": "fluvial apply"}) | {"seal": seal, "division": decisions[0]}
    return entry


def end_legacy_records(records: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Return the records that clear a pending restore. They are written with the next entry, so that no release repeats it."""
    return {_PENDING_RESTORE: {"backup": ""}} if dict(records).get(_PENDING_RESTORE, {}).get("backup") else {}


def _is_half_restored(rebuild: Mapping[str, Any]) -> bool:
    return rebuild.get("snapshot", "") not in ("", "present") and rebuild["status"] in ("paused", "archive")
