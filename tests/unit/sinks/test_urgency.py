"""The deletions of a view do not make the rows of all views yield."""

from unittest import mock

import pytest

from fluvial.sinks.app import Sink
from fluvial.sinks.writer import Urgency


@pytest.mark.parametrize(("has_final_rows", "expected"), [(False, Urgency.EARLY), (True, Urgency.FINAL)])
async def test_only_the_deletions_of_pipelines_are_urgent(has_final_rows, expected):
    sink = mock.MagicMock()
    sink.writer.try_write = mock.AsyncMock(return_value=[])
    sink._topics["results"].target.has_final_rows = has_final_rows
    prepared = mock.MagicMock(urgency=Urgency.EARLY, new_series=None)
    await Sink._finish_slice(sink, mock.MagicMock(topic="results"), prepared, [])
    sink.writer.try_write.assert_awaited_once_with(prepared.deletions, expected)
