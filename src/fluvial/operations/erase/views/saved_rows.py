"""Erases an id from the saved rows of views.

Once a view has published an erasure, its current rows are free of the id. So a merge of all files removes it from every column.
If the saved rows cannot be brought up to date with the view, only the rows that have the id itself can be found.

Saved rows are "optional" if the view's events do not expire, so that they only speed up scans. Optional rows that cannot be
brought up to date are discarded, because no scan could use them. Otherwise they stay, so that an erasure slows no scan down.
"""

from collections.abc import Iterator, Sequence
from functools import partial

import pyarrow as pa

from fluvial.errors import LostFileError
from fluvial.operations.erase.remaining import Remaining
from fluvial.operations.erase.topics import Subject
from fluvial.operations.erase.views.tables import find_rows_with_id
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.saved.entries import delete_entries
from fluvial.stream_apps.views.saved.folder import DAMAGE_HINT, ViewFolder, retry_if_replaced
from fluvial.stream_apps.views.saved.history import RowHistory, read_history
from fluvial.stream_apps.views.saved.merging import open_merge
from fluvial.stream_apps.views.saved.saving import advance_to_end, replace_rows


class SavedRowErasure:
    """Rewrites the files of one view, whose ``columns`` can have the id. Blocking; methods raise `FluvialError`."""

    def __init__(
        self, settings: Settings, storage: FileStorage, view: str, subject: Subject, columns: Sequence[str]
    ) -> None:
        self._settings = settings
        self._storage = storage
        self._view = view
        self._subject = subject
        self._columns = columns

    def follow_view(self) -> Iterator[Remaining]:
        """Keep only the current rows of a view that has published the erasure."""
        try:
            is_up_to_date = retry_if_replaced(partial(self._rewrite, ()))
        except LostFileError:
            if not ViewFolder(self._storage, self._view).is_optional:
                raise
            is_up_to_date = False
        if not is_up_to_date:
            yield from self.delete_rows()

    def delete_rows(self) -> Iterator[Remaining]:
        """Delete the rows with the id, of a view that has not published the erasure."""
        if ViewFolder(self._storage, self._view).is_optional:
            self.discard_optional_rows()
            return
        retry_if_replaced(partial(self._rewrite, self._columns))
        if ViewFolder(self._storage, self._view).saved is not None:
            yield Remaining(
                f"computed values in the saved rows of {self._view}",
                "you drop the view, or run `fluvial apply` with its declaration and repeat this command",
            )

    def discard_optional_rows(self) -> None:
        """Release all files of a view whose events do not expire."""
        retry_if_replaced(lambda: ViewFolder(self._storage, self._view).discard())

    def _rewrite(self, columns: Sequence[str]) -> bool:
        """Merge all files, without the rows that have the id in some columns. Return whether they are up to date."""
        folder = ViewFolder(self._storage, self._view)
        if folder.damage:
            raise LostFileError(folder.damage, hint=DAMAGE_HINT)
        history = read_history(self._settings, self._storage, self._view, folder.saved.layout if folder.saved else None)
        if history is None or history.folder is None or (history.gap and not history.saved.runs):
            return True
        can_advance = not history.gap and not (history.rebuild and history.rebuild.is_unfinished)
        if folder.is_optional and not can_advance:
            return False
        saved = advance_to_end(history) if can_advance else history.saved
        with open_merge(self._settings) as merge:
            history.read_entries(merge.add)
            parts = (self._delete_id(history, entries, columns) for entries in merge.read_newest())
            replace_rows(history.folder, saved, parts, self._settings.clients.now_ms())
        return can_advance

    def _delete_id(self, history: RowHistory, entries: pa.Table, columns: Sequence[str]) -> pa.Table:
        layout = history.saved.layout
        own_columns = [name for name in columns if name in dict(layout.columns)]
        has_id = find_rows_with_id(entries, own_columns, self._subject)
        return delete_entries(layout, entries, has_id, self._settings.clients.now_ms())
