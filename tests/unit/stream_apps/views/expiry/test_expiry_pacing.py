"""A table waits with its expiry while it holds frozen states for its views, and says so if these are not running."""

import numpy as np
import pytest

from fluvial import Declaration
from fluvial.base.formats.durations import DAY_MS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.scheduling.expiry_pacing import ExpiryPacer
from support.expiring import START_MS
from support.moving import Resizable

TABLE = """
CREATE TABLE sales (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't', retention = '2 days');
"""
VIEW = "CREATE MATERIALIZED VIEW total AS SELECT shop, count(*) AS n FROM sales GROUP BY ALL;"


@pytest.mark.parametrize(("views", "is_reported"), [("", True), (VIEW, False)])
def test_apply_is_only_advised_while_no_view_runs(views, is_reported, caplog):
    shops = Resizable(Catalog([Declaration.from_sql(TABLE + views)]), 1)
    shops.send("sales", [{"shop": "a", "t": START_MS}])
    shops.expire("sales", START_MS - DAY_MS)
    for table in shops.list_operators(TableOperator):
        table.rescued_states = {"digest.complete_from": np.zeros(0, np.int64)}

    marks = ExpiryPacer().list_marks(shops.stages.values(), shops.factory.partitions, START_MS + 9 * DAY_MS)

    assert marks == []
    assert ("no events expire until `fluvial apply`" in caplog.text) == is_reported
