"""Decides at which offsets a copier continues, and when it must refuse to.

Since the copier stored its position, the source or the copy may have been recreated, or Kafka may have deleted records that were
not copied yet. The copier only skips such a gap if an operator has accepted it. The module also continues the copy's "history",
which lists the declarations that its events were converted with.
"""

import logging
from collections.abc import Mapping
from dataclasses import replace

from fluvial.base.transport.gaps import GAP_HINT, AcceptedGaps, Gap
from fluvial.errors import FluvialError
from fluvial.producers.external.history import CopyDeclaration, CopyHistory
from fluvial.producers.external.positions import CopyPosition

log = logging.getLogger(__name__)


class SourceLostError(FluvialError):
    """The source no longer has the next record to copy. An operator decides whether to continue without it."""


def resume(
    stored: CopyPosition | None,
    current: CopyPosition,
    ends: Mapping[int, int],
    start: str,
    accepted: AcceptedGaps,
    start_offsets: Mapping[int, int] | None = None,
) -> CopyPosition:
    """Return the position from which to copy.

    ``current`` has the topics as they are now, and the first offset of each partition; ``ends`` has their ends.
    ``start`` is the option that says where a new copy begins. If it is a time, ``start_offsets`` are the offsets at that time.

    Raises:
        SourceLostError: records were deleted before they were copied, or the source is another topic.
    """
    beginning = current if start_offsets is None else replace(current, offsets=dict(start_offsets))
    if stored is None:
        position = replace(current, offsets=dict(ends)) if start == "latest" else beginning
    elif (stored.source, stored.source_id) != (current.source, current.source_id):
        _require_new_source_accepted(stored, current, ends, accepted)
        position = replace(beginning, skipped=stored.skipped)
    elif stored.topic_id != current.topic_id:
        log.warning("the copy of %s was recreated: copying all of its records again", current.source)
        position = beginning
    else:
        offsets = {}
        skipped = stored.skipped
        for partition, first in current.offsets.items():
            gap = Gap(current.source, partition, stored.offsets.get(partition, 0), first, ends[partition])
            offsets[partition] = min(max(gap.wanted, gap.first), gap.end)
            if offsets[partition] != gap.wanted:
                if not accepted.accepts(gap):
                    hint = f"to continue without these records, start once with --from-available {gap.choice}, or all"
                    raise SourceLostError(str(gap), hint=GAP_HINT if gap.lost else hint)
                log.warning("%s; continuing at %d, as accepted", gap, offsets[partition])
                skipped += gap.lost
        position = replace(stored, offsets=offsets, skipped=skipped, history=current.history)
    for partition in ends:
        accepted.settle(current.source, partition)
    return position


def continue_history(stored: CopyPosition | None, resumed: CopyPosition, declared: CopyDeclaration) -> CopyHistory:
    """Return the history of a copy that a copier with this declaration continues from the ``resumed`` position."""
    if stored is None:
        return CopyHistory().restarted(declared, resumed.offsets)
    history = stored.history
    is_empty = all(offset == history.first_offset(partition) for partition, offset in stored.offsets.items())
    # Only a new copy reads what start="latest" has skipped.
    has_same_start = all(other.options.get("start") == declared.options.get("start") for other in history.declarations)
    if stored.topic_id != resumed.topic_id:
        return history.restarted(declared, resumed.offsets)
    if is_empty and has_same_start and not history.has_other_source:
        return history.restarted(declared, resumed.offsets)
    if (stored.source, stored.source_id) != (resumed.source, resumed.source_id):
        history = replace(history, first_offsets=(), has_other_source=True)
    return history.including(declared)


def _require_new_source_accepted(
    stored: CopyPosition, current: CopyPosition, ends: Mapping[int, int], accepted: AcceptedGaps
) -> None:
    """Refuse a new source unless an operator has accepted it. It may mirror the old one, whose records would then count twice."""
    gaps = [Gap(current.source, p, stored.offsets.get(p, 0), first, ends[p]) for p, first in current.offsets.items()]
    if not all(map(accepted.accepts, gaps)):
        change = "was recreated" if stored.source == current.source else f"replaces {stored.source}"
        raise SourceLostError(
            f"topic {current.source} {change}, so it is unknown which of its records have been copied",
            hint="to copy all of them, start once with --from-available all; repeated events need an identity",
        )
