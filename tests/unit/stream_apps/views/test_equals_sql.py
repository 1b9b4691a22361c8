"""Each statement in cases/*.sql gives DuckDB's rows. Its comment names the nodes with a state that it is planned as.

Deployments store the digest of a plan, so digests.txt pins that of each version: another one costs users a rebuild. Running
this file adds the digests of new statements and versions.
"""

from pathlib import Path
from zlib import crc32

import pytest

from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.lifetimes import SAMPLE_CLOCK_MS
from fluvial.stream_apps.plan.views.expiry.links import list_links
from fluvial.stream_apps.plan.views.nodes import Exchange, Recompute
from support.view_runs import check_views, naming, plan_catalog, split_groups

DIGESTS = Path(__file__).parent / "cases" / "digests.txt"
# The query and its comment, by file and line: joins_3.
CASES = {
    f"{path.stem}_{number}": line.split("; --")
    for path in sorted((Path(__file__).parent / "cases").glob("*.sql"))
    for number, line in enumerate(path.read_text().splitlines(), 1)
}
DEFAULT_NAMES = [name for name in CASES if int(name.rpartition("_")[2]) % 8 == 2]
EXTENDED_NAMES = [name for name in CASES if name not in DEFAULT_NAMES]


def identify(select):
    return f"{crc32(select.encode()):08x}"


def read_digests():
    return {statement: digests for statement, *digests in map(str.split, DIGESTS.read_text().splitlines())}


def list_digests(view):
    return [version.digest for version in view.versions]


def allows_retention(step):
    return step.node.stores_only_output or any(list_links(step.node, step.part.types))


def check_rebuild_keeps_history(view):
    """The frozen states of version 5 must give the newest plan all rows that they give their own."""
    deployed = view.in_version(5)
    frozen = {step.digest: None for step in list_first_stateful_nodes(deployed) if allows_retention(step)}
    horizons = {"readings": SAMPLE_CLOCK_MS}
    before, after = (
        Completeness(one, horizons, frozen, SAMPLE_CLOCK_MS).bounds[one.nodes[-1]] for one in (deployed, view)
    )
    assert after == before


@pytest.mark.parametrize("names", split_groups(DEFAULT_NAMES, EXTENDED_NAMES, size=15))
def test_views_equal_sql(names):
    selects = {name: CASES[name][0] for name in names}
    # A further view shares the work of a case with a state.
    scanned = next((name for name in reversed(names) if CASES[name][1].strip()), names[0])
    catalog = plan_catalog(selects | {"reader": f"SELECT count(*) AS c FROM {scanned}"})
    *views, _ = catalog.views
    check_views(catalog, seed=names[0], originals=[view for view in views if view.has_improved_plan])
    digests = read_digests()
    for view in views:
        select, expected_nodes = CASES[view.name]
        kinds = [getattr(node, "kind", "exchange") for node in view.nodes if isinstance(node, Exchange | Recompute)]
        with naming(view):
            assert view.topics.keys() == view.original.topics.keys()
            assert [kind.split()[0] for kind in kinds] == expected_nodes.split(), kinds
            assert list_digests(view) == digests[identify(select)]
            check_rebuild_keeps_history(view)


@pytest.mark.slow
def test_collation_of_another_view_applies():
    names = "SELECT if(n > 3, meter, upper(meter)) COLLATE NOCASE AS name FROM readings"
    check_views(plan_catalog({"names": names, "v": "SELECT count(*) AS c FROM names GROUP BY name"}), seed=1)


if __name__ == "__main__":
    digests = read_digests()
    for name, (select, _) in CASES.items():
        pinned = digests.setdefault(identify(select), [])
        current = list_digests(*plan_catalog({name: select}).views)
        assert current[: len(pinned)] == pinned, name
        pinned[:] = current
    DIGESTS.write_text("".join(f"{statement} {' '.join(pinned)}\n" for statement, pinned in digests.items()))
