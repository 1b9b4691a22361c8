"""Lets planning go on after an invalid view, so that one run reports the first mistake of each."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import LocatedError, Location, View
from fluvial.stream_apps.declare.sql.problems import Problems, find_location
from fluvial.stream_apps.declare.sql.tokens import tokenize


class ViewTooLargeError(LocatedError):
    """A view exceeds a limit of size.

    This error ends all planning, because the views that such a view reads may be just within the limits, and take long to plan.
    """


class ViewCycleError(LocatedError):
    """Views read each other in a cycle. The message names all of them."""


class RefusedViews:
    """Runs the phases of planning over all views, and collects the errors of the invalid ones in ``problems``.

    Later phases skip an invalid view. They also skip each view that may read it, without a further error.
    """

    def __init__(self, views: Sequence[View]) -> None:
        self.problems = Problems()
        self._views = views
        self._names: set[str] = set()
        self._places: set[Location | str] = set()
        self._words: dict[str, set[str]] = {}

    def run[Outcome](self, views: Iterable[View], start: Callable[[], Callable[[View], Outcome]]) -> dict[str, Outcome]:
        """Apply a function to each view that is not refused yet, and return its results by the names of the views.

        ``start`` returns that function. It is called again after an error, which may have left the function with unfinished
        state.
        """
        outcomes = {}
        step = start()
        for view in views:
            if view.name.lower() in self._names:
                continue
            try:
                outcomes[view.name] = step(view)
            except PipelineError as error:
                self._refuse(view, error)
                if isinstance(error, ViewTooLargeError):
                    self.problems.raise_all()
                step = start()
        return outcomes

    def _refuse(self, view: View, error: PipelineError) -> None:
        # The mistake may be in a saved query, whose error names each reader.
        place = find_location(error) or error.message
        if place not in self._places:
            self._places.add(place)
            self.problems.add(error)
        if not self._words:
            self._words = {one.name.lower(): _list_words(one) for one in self._views}
        names = {view.name.lower()}
        while names:
            self._names |= names
            names = {name for name, words in self._words.items() if words & names} - self._names


def _list_words(view: View) -> set[str]:
    """Return the words that could be the name of another view. An invalid view may have no syntax tree."""
    tokens = tokenize(view.select, Location())
    return {token.name.lower().strip("'") for before, token in pairwise(tokens) if before.word != "AS"}
