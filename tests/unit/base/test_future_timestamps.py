"""A generation whose write timestamps ScyllaDB would reject is refused before any row has it."""

from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cassandra import InvalidRequest

from fluvial.base.cassandra import future_timestamps
from fluvial.base.cassandra.future_timestamps import require_writable_generation
from fluvial.errors import SettingsError
from fluvial.settings import CassandraSettings, Clients

CASSANDRA = CassandraSettings().with_clients(Clients(wall_clock=datetime(2027, 1, 1, tzinfo=UTC).timestamp))


@pytest.fixture
def session(monkeypatch):
    session = Mock()
    session.execute.return_value = [SimpleNamespace(value="true")]
    monkeypatch.setattr(future_timestamps, "connected", lambda *_: nullcontext(session))
    return session


def test_limit_includes_the_deletions_of_a_generation(session):
    require_writable_generation(CASSANDRA, 101, "view totals")
    session.execute.assert_not_called()
    with pytest.raises(
        SettingsError, match=r"totals needs generation 102, .* up to 101; set `restrict_future_timestamp"
    ):
        require_writable_generation(CASSANDRA, 102, "view totals")


@pytest.mark.parametrize(
    "answer", [[SimpleNamespace(value="false")], [], InvalidRequest("table config does not exist")]
)
def test_other_servers_take_any_generation(session, answer):
    session.execute.side_effect = [answer]
    require_writable_generation(CASSANDRA, 2027, "view totals")
    session.execute.assert_called_once()
