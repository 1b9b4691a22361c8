"""Collects the mistakes in SQL declarations, so that one run reports all of them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import LocatedError, Location


class SeveralProblemsError(PipelineError):
    """Several mistakes as one error. Its message has a line for each of ``problems``, with the place and the fix."""

    def __init__(self, problems: Sequence[PipelineError]) -> None:
        super().__init__("\n".join(map(str, problems)), hint=f"correct these {len(problems)} problems")
        self.problems = tuple(problems)

    def __str__(self) -> str:
        return self.message


def find_location(error: PipelineError) -> Location | None:
    """Return where the mistake is, or the first of several."""
    first = error.problems[0] if isinstance(error, SeveralProblemsError) else error
    return first.location if isinstance(first, LocatedError) else None


class Problems:
    """The errors so far. One that is raised again, as by each reader of an invalid view, counts once."""

    def __init__(self) -> None:
        self._errors: dict[str, PipelineError] = {}

    def __len__(self) -> int:
        return len(self._errors)

    def add(self, error: PipelineError) -> None:
        """Keep an error for `raise_all`."""
        for problem in error.problems if isinstance(error, SeveralProblemsError) else (error,):
            self._errors.setdefault(str(problem), problem)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Keep the `PipelineError` of a block, and continue after the block."""
        try:
            yield
        except PipelineError as error:
            self.add(error)

    def raise_all(self) -> None:
        """Raise the only error as it is, or several together in the order of their lines."""
        file_numbers: dict[str, int] = {}

        def find_place(error: PipelineError) -> tuple[int, int, int]:
            location = find_location(error) or Location(error.message, 0, 0)
            return file_numbers.setdefault(location.file, len(file_numbers)), location.line, location.column

        errors = sorted(self._errors.values(), key=find_place)
        if errors:
            raise errors[0] if len(errors) == 1 else SeveralProblemsError(errors)
