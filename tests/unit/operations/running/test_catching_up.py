"""`fluvial import --wait` follows the commits of running services where these tell all, and otherwise their checkpoints."""

from unittest import mock

import pytest

from fluvial.base.diagnostics.progress import no_report
from fluvial.errors import StaleViewError
from fluvial.operations.running import catching_up
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog

SQL = "CREATE TABLE t (id INT); CREATE MATERIALIZED VIEW v AS FROM t;"


@pytest.mark.parametrize(
    ("sql", "members", "error", "needs_checkpoints"),
    [
        (SQL, {"member": "host"}, None, False),
        (SQL, {"member": "host"}, StaleViewError("behind"), True),
        (SQL, {}, None, True),
        (SQL + "CREATE TABLE unread (id INT);", {"member": "host"}, None, True),
    ],
)
def test_checkpoints_are_only_awaited_if_needed(sql, members, error, needs_checkpoints):
    catalog = Catalog([Declaration.from_sql(sql)])
    with (
        mock.patch.multiple(
            catching_up,
            KafkaAdmin=mock.Mock(**{"connect.return_value.describe_group.return_value.members": members}),
            wait_for_views=mock.Mock(side_effect=error),
            read_deployment=mock.DEFAULT,
            RebuildProgress=mock.DEFAULT,
            read_deployed_catalog=lambda *_: catalog,
        ),
        mock.patch("fluvial.operations.running.waiting.Services") as services,
    ):
        catching_up.catch_up(Settings(), catalog, no_report)
    assert services.return_value.wait_for_workers.called == needs_checkpoints
