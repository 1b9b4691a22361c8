"""Topics, schemas, keyspace and tables: created where they are missing, verified where they exist.

Every function reports its results as a `Finding`.
"""

from dataclasses import dataclass
from typing import Literal

Kind = Literal["topic", "subject", "keyspace", "migration", "table"]
State = Literal["created", "altered", "verified", "differs"]


@dataclass(frozen=True, slots=True)
class SettingDifference:
    """A setting that differs from its declaration, and how to correct it; nothing was changed."""

    setting: str
    found: str
    declared: str
    hint: str


@dataclass(frozen=True, slots=True)
class Finding:
    """The result for one object. ``notes`` are deviations from its declaration that do no harm."""

    kind: Kind
    name: str
    state: State
    differences: tuple[SettingDifference, ...] = ()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProvisioningReport:
    """All findings, in the order of provisioning."""

    findings: tuple[Finding, ...]

    @property
    def ok(self) -> bool:
        """Whether everything matches its declaration."""
        return all(f.state != "differs" for f in self.findings)

    def count(self, state: State) -> int:
        """Return the number of objects in a state."""
        return sum(f.state == state for f in self.findings)


def compared_finding(kind: Kind, name: str, differences: list[SettingDifference]) -> Finding:
    """Return the finding for an object that existed before."""
    return Finding(kind, name, "differs" if differences else "verified", tuple(differences))
