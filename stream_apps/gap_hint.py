"""What an operator can do when Kafka has deleted records that a worker has not processed."""

from collections.abc import Mapping, Sequence

from faust.types import TP

from fluvial.parsing.timestamps import readable_utc
from fluvial.transport.deployment import APPLY_HINT
from fluvial.transport.gaps import Gap


def gap_hint(gaps: Sequence[Gap], newest_ms: Mapping[TP, int]) -> str:
    """Return the possible commands; ``newest_ms`` is the event time that each partition has reached."""
    anew = [g for g in gaps if not g.lost]
    if anew:
        return f"new rows would lose against those from the longer log: {APPLY_HINT}"
    accept = " ".join(f"--from-available {g.choice}" for g in gaps)
    spans = [_span(g, newest_ms.get(TP(g.topic, g.partition))) for g in gaps]
    return (
        f"1. continue without them, once; the ledger counts them as skipped: fluvial worker {accept}; "
        f"windows that lack events: {'; '.join(spans)}. "
        "2. If `fluvial archive` has them: do 1, then recompute these windows with fluvial replay PIPELINE --archive DIR "
        "--from … --to …. 3. Keep records longer than a worker may be down: increase the topic's retention.ms"
    )


def _span(gap: Gap, newest_ms: int | None) -> str:
    # The record's timestamp can be the broker's (LogAppendTime): it says when an event was published, not its event time.
    since = "the last processed event" if newest_ms is None else f"event time {readable_utc(newest_ms)}"
    until = (
        "the first remaining record"
        if gap.first_ms is None
        else f"the records published at {readable_utc(gap.first_ms)}"
    )
    return f"{gap.topic}[{gap.partition}] from about {since} to {until}"
