"""Each statement in cases/*.sql gives DuckDB's rows. Its comment names the nodes with a state that it is planned as.

Deployments store the digest of a plan, and another one costs users a rebuild. So digests.txt pins the plans of all released
versions, and never changes. present_digests.txt pins the outline and the present plan. Running this file writes that again.
"""

from dataclasses import replace
from pathlib import Path
from zlib import crc32

import pytest

from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.lifetimes import SAMPLE_CLOCK_MS
from fluvial.stream_apps.plan.views.expiry.links import list_links
from fluvial.stream_apps.plan.views.nodes import Exchange, Recompute
from support.released_plans import in_version, list_versions
from support.view_runs import check_views, naming, plan_catalog, split_groups

RELEASED_DIGESTS = Path(__file__).parent / "cases" / "digests.txt"
PRESENT_DIGESTS = RELEASED_DIGESTS.with_name("present_digests.txt")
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


def read_digests(path):
    return {statement: digests for statement, *digests in map(str.split, path.read_text().splitlines())}


def list_digests(view):
    return [as_first_plan(view).digest, view.digest]


def has_improved_plan(view):
    """Return whether versions 2 to 4 gave a view other steps than version 1."""
    return replace(in_version(view, 4), version=1).digest != as_first_plan(view).digest


def allows_retention(step):
    return step.node.stores_only_output or any(list_links(step.node, step.part.types))


def check_rebuild_keeps_history(view):
    """The frozen states of version 5 must give the newest plan all rows that they give their own."""
    deployed = in_version(view, 5)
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
    check_views(catalog, seed=names[0], originals=list(filter(has_improved_plan, views)))
    released_digests = read_digests(RELEASED_DIGESTS)
    present_digests = read_digests(PRESENT_DIGESTS)
    for view in views:
        select, expected_nodes = CASES[view.name]
        kinds = [getattr(node, "kind", "exchange") for node in view.nodes if isinstance(node, Exchange | Recompute)]
        with naming(view):
            assert view.topics.keys() == view.outline.topics.keys()
            assert [kind.split()[0] for kind in kinds] == expected_nodes.split(), kinds
            assert list_digests(view) == present_digests[identify(select)]
            if identify(select) in released_digests:
                assert [plan.digest for plan in list_versions(view)] == released_digests[identify(select)]
            check_rebuild_keeps_history(view)


@pytest.mark.slow
def test_collation_of_another_view_applies():
    names = "SELECT if(n > 3, meter, upper(meter)) COLLATE NOCASE AS name FROM readings"
    check_views(plan_catalog({"names": names, "v": "SELECT count(*) AS c FROM names GROUP BY name"}), seed=1)


if __name__ == "__main__":
    pinned = read_digests(PRESENT_DIGESTS)
    current = {
        identify(select): list_digests(*plan_catalog({name: select}).views) for name, (select, _) in CASES.items()
    }
    assert all(current[statement][0] == pinned[statement][0] for statement in current.keys() & pinned), (
        "an outline has changed"
    )
    PRESENT_DIGESTS.write_text("".join(f"{statement} {' '.join(digests)}\n" for statement, digests in current.items()))
