"""The checks of `fluvial doctor` that several servers have in common."""

from collections.abc import Iterator

from fluvial.base.diagnostics.counts import name_all
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.provision import Finding, SettingDifference

# Clocks do not affect results, except for events rejected as too far ahead, retention, and displayed times.
SKEW_SECONDS, SKEW_ERROR_SECONDS = 0.5, 30.0
# The full declaration of a table is too long for a finding.
MAX_LISTED_LENGTH = 60
MISSING = "missing"


def check_skew(area: str, seconds: float) -> Problem:
    """Return a finding about the difference between a server's clock and the local one (positive: it is ahead)."""
    if abs(seconds) <= SKEW_SECONDS:
        return Problem("its clock agrees with this machine's", area=area, level="ok")
    what = f"its clock is {abs(seconds):.1f} s {'ahead of' if seconds > 0 else 'behind'} this machine's"
    why = "event times seem early or late, and retention deletes records too early or too late"
    remedy = "run an NTP client (chrony) on every machine"
    return Problem(what, remedy, why, area, "error" if abs(seconds) > SKEW_ERROR_SECONDS else "warning")


def convert_findings(area: str, findings: list[Finding]) -> Iterator[Problem]:
    """Convert comparisons with the declarations to problems, with one entry for all objects that differ in the same way."""
    grouped: dict[tuple[str, str, str, str], list[tuple[str, SettingDifference]]] = {}
    for f in findings:
        for d in f.differences:
            declared = d.declared if len(d.declared) <= MAX_LISTED_LENGTH else "differently"
            grouped.setdefault((f.kind, d.setting, d.found, declared), []).append((f.name, d))
    for (kind, setting, actual, declared), members in grouped.items():
        yield Problem(
            f"{name_all(kind, [name for name, _ in members])}: "
            + (actual if (setting, actual) == (kind, MISSING) else f"{setting} is {actual}, declared {declared}"),
            members[0][1].hint, "fluvial is tested with the declared values", area,
            "error" if kind in ("table", "keyspace") else "warning",
        )  # fmt: skip
    good = sum(not f.differences for f in findings)
    if good:
        yield Problem(f"{good} of {len(findings)} as declared", area=area, level="ok")
