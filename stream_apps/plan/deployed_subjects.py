"""Asks the schema registry what is deployed, while declarations are loaded."""

from collections.abc import Callable

from fluvial.errors import FluvialError
from fluvial.settings import RegistrySettings

# Returns whether the schema registry has a subject; None if it does not answer.
HasSubject = Callable[[str], bool | None]


class DeployedSubjects:
    """The answers for one catalog. Once the registry has failed, it is not waited for again."""

    def __init__(self, settings: RegistrySettings) -> None:
        self._settings = settings
        self._answers: dict[str, bool] = {}
        self._has_failed = False

    def has_subject(self, subject: str) -> bool | None:
        """See `HasSubject`."""
        from fluvial.base.transport.registry import open_registry  # slow to import

        if subject not in self._answers and not self._has_failed:
            try:
                with open_registry(self._settings) as registry:
                    self._answers[subject] = registry.has_subject(subject)
            except FluvialError:
                self._has_failed = True
        return self._answers.get(subject)
