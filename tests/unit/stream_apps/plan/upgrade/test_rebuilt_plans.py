"""A rebuild keeps the results of expired events, so it can deploy any version of the planner, not only a release's newest."""

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from support.released_plans import list_versions

SQL = """
CREATE TABLE r (id BIGINT NOT NULL, site VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, n BIGINT, p DOUBLE)
WITH (key = 'id', time = 't', retention = '30d');
CREATE MATERIALIZED VIEW latest AS SELECT DISTINCT ON (site) site, t, n, p FROM r ORDER BY t DESC, n, p;
"""


def list_frozen_states(view):
    return {step.digest for part in view.parts for step in list_first_stateful_nodes(part)}


@pytest.mark.parametrize(
    ("select", "version", "digest_in_0_4"),
    [
        ("SELECT site FROM latest WHERE p > 3", 2, "09e6dabbc1048a5f"),
        ("SELECT id, sum(p) AS s FROM r GROUP BY ALL", 3, "d57082238b273591"),
        ("SELECT id, avg(n) AS s FROM r GROUP BY ALL", 4, "421e175a37a12a77"),
    ],
)
def test_view_of_0_3_that_0_4_has_rebuilt_after_expiry_keeps_its_plan(select, version, digest_in_0_4):
    _, view = Catalog([Declaration.from_sql(f"{SQL} CREATE MATERIALIZED VIEW v AS {select}")]).views
    continuing = [
        one.version for one in list_versions(view) if list_frozen_states(one) == list_frozen_states(view.outline)
    ]
    assert max(continuing) == version
    deployed = view.as_deployed([digest_in_0_4])
    assert (deployed.version, deployed.has_shared_shuffle) == (version, version > 2)
