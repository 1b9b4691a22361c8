"""A finding of `fluvial doctor`, and the checks that several servers have in common."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from fluvial.base.diagnostics.counts import name_all
from fluvial.deployment.provision import Finding, SettingDifference

# Clocks do not affect results, except for events rejected as too far ahead, retention, and displayed times.
SKEW_SECONDS, SKEW_ERROR_SECONDS = 0.5, 30.0
# The full declaration of a table is too long for a finding.
MAX_LISTED_LENGTH = 60
MISSING = "missing"

Level = Literal["ok", "note", "warning", "error"]


@dataclass(frozen=True, slots=True)
class Advice:
    """A finding: what was found, why it matters, and what to do. The last two are empty if there is no problem."""

    level: Level
    area: str
    what: str
    why: str = ""
    do: str = ""


def check_skew(area: str, seconds: float) -> Advice:
    """Return a finding about the difference between a server's clock and the local one (positive: it is ahead)."""
    message = f"its clock is {abs(seconds):.1f} s {'ahead of' if seconds > 0 else 'behind'} this machine's"
    if abs(seconds) <= SKEW_SECONDS:
        return Advice("ok", area, "its clock agrees with this machine's")
    return Advice(
        "error" if abs(seconds) > SKEW_ERROR_SECONDS else "warning", area, message,
        "event times seem early or late, and retention deletes records too early or too late",
        "run an NTP client (chrony) on every machine",
    )  # fmt: skip


def convert_findings(area: str, findings: list[Finding]) -> Iterator[Advice]:
    """Convert comparisons with the declarations to advice, with one entry for all objects that differ in the same way."""
    grouped: dict[tuple[str, str, str, str], list[tuple[str, SettingDifference]]] = {}
    for f in findings:
        for d in f.differences:
            declared = d.declared if len(d.declared) <= MAX_LISTED_LENGTH else "differently"
            grouped.setdefault((f.kind, d.setting, d.found, declared), []).append((f.name, d))
    for (kind, setting, actual, declared), members in grouped.items():
        yield Advice(
            "error" if kind in ("table", "keyspace") else "warning", area,
            f"{name_all(kind, [name for name, _ in members])}: "
            + (actual if (setting, actual) == (kind, MISSING) else f"{setting} is {actual}, declared {declared}"),
            "fluvial is tested with the declared values", members[0][1].hint,
        )  # fmt: skip
    good = sum(not f.differences for f in findings)
    if good:
        yield Advice("ok", area, f"{good} of {len(findings)} as declared")
