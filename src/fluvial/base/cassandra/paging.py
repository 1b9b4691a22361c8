"""Makes speculative executions safe for results with several pages.

In a speculative execution, the driver sends a slow request to further nodes, and takes the first response.

The driver uses one future for all pages, and takes any response as the answer for the current page. If a slow page was requested
from three nodes, the two late responses would repeat its rows, and then the rows of all following pages.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from cassandra.cluster import ResponseFuture, Session


class _PagedFuture(ResponseFuture):  # type: ignore[misc]
    """Ignores the responses for pages that it already has."""

    @property
    def _set_result(self) -> Callable[..., None]:
        """The driver gets this callback when it sends a request."""
        return partial(self._take_response, self._requested_page)

    @property
    def _requested_page(self) -> bytes | None:
        return getattr(self.message, "paging_state", None)

    def _take_response(self, page: bytes | None, host: Any, connection: Any, pool: Any, response: Any) -> None:
        # The event is tested first, because the reader's thread turns to the next page before it clears the event.
        if not self._event.is_set() and page is self._requested_page:
            super()._set_result(host, connection, pool, response)
        elif pool:
            pool.return_connection(connection)


class _PagedSession(Session):  # type: ignore[misc]
    def _create_response_future(self, *arguments: Any, **options: Any) -> Any:
        future = super()._create_response_future(*arguments, **options)
        future.__class__ = _PagedFuture
        return future


def ignore_late_responses(session: Any) -> None:
    """Make the session's later results ignore repeated responses for a page.

    It changes the class of the session, because the driver has no option for the classes that it creates.
    """
    session.__class__ = _PagedSession
