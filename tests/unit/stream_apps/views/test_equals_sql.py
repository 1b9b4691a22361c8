"""Each statement in cases/*.sql gives DuckDB's rows. Its comment names the nodes with a state that it is planned as.

Deployments store the digest of a plan, so digests.txt pins that of each version: another one costs users a rebuild. Running
this file adds the digests of new statements and versions.
"""

from pathlib import Path
from zlib import crc32

import pytest

from fluvial.stream_apps.views.declare.definitions import View
from fluvial.stream_apps.views.plan.expansion import ViewExpander
from fluvial.stream_apps.views.plan.nodes import Exchange, Recompute
from support.dataflows import check_view, plan

DIGESTS = Path(__file__).parent / "cases" / "digests.txt"
CASES = [
    pytest.param(
        *line.split("; --"),
        id=f"{path.stem}:{number}",
        marks=pytest.mark.slow if number % 8 == 2 else pytest.mark.extended,
    )
    for path in sorted((Path(__file__).parent / "cases").glob("*.sql"))
    for number, line in enumerate(path.read_text().splitlines(), 1)
]


def identify(select):
    return f"{crc32(select.encode()):08x}"


def plan_case(select):
    view = View("v", select)
    return plan(ViewExpander([view], {}, {}).expand(view).select)


def read_digests():
    return {statement: digests for statement, *digests in map(str.split, DIGESTS.read_text().splitlines())}


def list_digests(view):
    return [version.digest for version in view.versions]


@pytest.mark.parametrize(("select", "expected_nodes"), CASES)
def test_view_equals_sql(select, expected_nodes):
    view = plan_case(select)
    for version in [view.original, view] if view.has_improved_plan else [view]:
        check_view(version, seed=len(select))
    assert view.topics.keys() == view.original.topics.keys()
    kinds = [getattr(node, "kind", "exchange") for node in view.nodes if isinstance(node, Exchange | Recompute)]
    assert [kind.split()[0] for kind in kinds] == expected_nodes.split(), kinds
    assert list_digests(view) == read_digests()[identify(select)]


@pytest.mark.slow
def test_collation_of_another_view_applies():
    names = "SELECT if(n > 3, meter, upper(meter)) COLLATE NOCASE AS name FROM readings"
    check_view(plan("SELECT count(*) AS c FROM names GROUP BY name", names=names), seed=1)


if __name__ == "__main__":
    digests = read_digests()
    for case in CASES:
        pinned = digests.setdefault(identify(case.values[0]), [])
        current = list_digests(plan_case(case.values[0]))
        assert current[: len(pinned)] == pinned, case.id
        pinned[:] = current
    DIGESTS.write_text("".join(f"{statement} {' '.join(pinned)}\n" for statement, pinned in digests.items()))
