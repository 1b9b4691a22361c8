"""Asks the schema registry which subjects exist, while declarations are loaded.

`shipped_need` concludes from the subjects of result topics whether a built-in application is deployed.
"""

from collections.abc import Callable

from fluvial.errors import FluvialError
from fluvial.settings import RegistrySettings

# Returns whether the schema registry has a subject; None if it does not answer.
HasSubject = Callable[[str], bool | None]


class DeployedSubjects:
    """Caches the registry's answers while one catalog is loaded. After a failure, it does not ask the registry again."""

    def __init__(self, settings: RegistrySettings) -> None:
        self._settings = settings
        self._answers: dict[str, bool] = {}
        self._has_failed = False

    def has_subject(self, subject: str) -> bool | None:
        """Return whether the registry has a subject; None if the registry does not answer."""
        from fluvial.base.transport.registry import open_registry  # slow to import

        if subject not in self._answers and not self._has_failed:
            try:
                with open_registry(self._settings) as registry:
                    self._answers[subject] = registry.has_subject(subject)
            except FluvialError:
                self._has_failed = True
        return self._answers.get(subject)
