"""The oracle of silence rules (docs/reference/semantics.md). It shares no code with the alert operator."""

from collections.abc import Iterable
from dataclasses import dataclass

from fluvial.pipelines.declare.alert_rules import AlertRule, Silence
from fluvial.pipelines.oracle.alerts import AlertChange


@dataclass(frozen=True, slots=True)
class SilenceRecord:
    """A record for a silence rule: the partition's time after it, and the key of its event (None: it has none)."""

    offset: int
    time: int | None
    key: tuple[str, ...] | None


def changes_of_silence(rule: AlertRule, records: Iterable[SilenceRecord]) -> list[AlertChange]:
    """Return the changes of state of a silence rule; every record is checked against every key."""
    assert isinstance(rule.condition, Silence)
    after, since = rule.condition.after_ms, rule.since_ms
    last_event: dict[tuple[str, ...], int] = {}
    silent = set[tuple[str, ...]]()
    out = []
    for r in records:
        if r.time is None:
            continue
        if r.key is not None and (since is None or r.time >= since):
            if r.key in silent:
                silent.remove(r.key)
                out.append(_silence(r.key, last_event[r.key], after, r, r.time))
            last_event[r.key] = r.time
        for key, at in last_event.items():
            if key not in silent and r.time - at >= after:
                silent.add(key)
                out.append(_silence(key, at, after, r, None))
    return out


def _silence(key: tuple[str, ...], since: int, after: int, r: SilenceRecord, resolved: int | None) -> AlertChange:
    assert r.time is not None
    seconds, lasted = after / 1000, (r.time - since) / 1000
    return AlertChange(
        key,
        since,
        since + after,
        r.offset,
        seconds,
        seconds,
        seconds,
        lasted,
        resolved,
        None if resolved is None else lasted,
    )
