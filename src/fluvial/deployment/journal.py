"""The journal records which operation (an edit, resize, restore or undo) is unfinished, how far it is, and what it has decided.

It is one key of the deployment topic, which `fluvial apply` writes after each step. It can be lost with Kafka, so the next
command plans from what it observes, and all steps can be repeated. The journal only adds what no observation shows. What services
must do is not here, but in the deployment record.
"""

from dataclasses import asdict, dataclass, replace
from typing import Any

from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.deployment import open_worker_records
from fluvial.deployment.upgrade.journals import add_legacy_operation, end_legacy_records
from fluvial.settings import Settings

APPLY_COMMAND = "fluvial apply"
_KEY = "operation"


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The arguments of `fluvial storage restore`. An argument that is not given is empty."""

    backup: str = ""
    snapshot: str = ""
    incomplete: bool = False

    @property
    def command(self) -> str:
        """The command with these arguments."""
        arguments = [
            self.backup,
            self.snapshot and f"--snapshot {self.snapshot}",
            "--incomplete" if self.incomplete else "",
        ]
        return " ".join(["fluvial storage restore", *filter(None, arguments)])


@dataclass(frozen=True, slots=True)
class Operation:
    """An edit, resize, restore or undo, from the user's consent until its last step.

    Attributes:
        command: the command that has begun it, with its options.
        restore: the arguments of a restore, which say where its rows come from. It is cleared when ``is_handed_over`` is set.
        steps: the descriptions of its steps.
        done: how many of them are done.
        is_handed_over: the services have their instructions, so the rest needs none of the command's options.
        seal: the number of a resize's seal, once the resize is committed.
        division: the division that this resize has made seeds for.
    """

    command: str = APPLY_COMMAND
    restore: RestoreRequest | None = None
    steps: tuple[str, ...] = ()
    done: int = 0
    is_handed_over: bool = False
    seal: int = 0
    division: Division | None = None

    @property
    def next_command(self) -> str:
        """The command that finishes it."""
        return APPLY_COMMAND if self.restore or self.is_handed_over else self.command

    def describe(self) -> str:
        """Return a sentence, without its period."""
        position = f": its next step is to {self.steps[self.done]}" if self.steps else ""
        return f"`{self.command}` is not finished{position}"


class Journal:
    """Reads the journal when it is created. Only the holder of the lease can write. Blocking; raises `FluvialError`.

    Attributes:
        operation: the unfinished operation, or None.
    """

    def __init__(self, settings: Settings) -> None:
        self._kafka = settings.kafka
        self._topic = open_worker_records(settings)
        records = list(self._topic.read_all())
        self._has_topic = bool(records)
        self._former_records = end_legacy_records(records)
        entry = add_legacy_operation(dict(records).get(_KEY), records)
        self.operation = _decode(entry) if entry else None

    def find_division(self, seal: int) -> Division | None:
        """Return the division that follows a seal; None unless its resize is committed."""
        return self.operation.division if self.operation and self.operation.seal == seal else None

    def begin(self, operation: Operation) -> None:
        """Replace the unfinished operation. A committed resize stays committed."""
        unfinished = self.operation or operation
        self.operation = replace(
            operation, done=0, is_handed_over=False, seal=unfinished.seal, division=unfinished.division
        )
        self._store()

    def commit_division(self, seal: int, division: Division) -> None:
        """Commit a resize: workers will continue from ``seal`` in ``division``. The next `record_step` stores this decision."""
        assert self.operation is not None
        self.operation = replace(self.operation, seal=seal, division=division)

    def hand_over(self) -> None:
        """Note that the remaining steps need none of the command's options. The next `record_step` stores this."""
        self.operation = self.operation and replace(self.operation, restore=None, is_handed_over=True)

    def record_step(self) -> None:
        """Record that the next step is done. The last one ends the operation."""
        if self.operation is not None:
            done = self.operation.done + 1
            self.operation = replace(self.operation, done=done) if done < len(self.operation.steps) else None
            self._store()

    def _store(self) -> None:
        # In a new deployment, one of the steps creates the topic.
        self._has_topic = self._has_topic or count_partitions(self._kafka, self._topic.name) > 0
        if self._has_topic:
            self._topic.write_fenced({**self._former_records, _KEY: self.operation and asdict(self.operation)})
            self._former_records = {}


def _decode(entry: dict[str, Any]) -> Operation:
    return replace(
        Operation(**entry),
        restore=RestoreRequest(**entry["restore"]) if entry.get("restore") else None,
        steps=tuple(entry.get("steps", ())),
        division=Division(**entry["division"]) if entry.get("division") else None,
    )
