"""At the mark of a switchover, the former version of a view stops publishing, and the new one begins."""

from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
import pytest

from fluvial.base.transport.deployment import (
    DeploymentRecord,
    KeptGeneration,
    ViewRebuild,
    decode_deployment,
    encode_deployment,
)
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.views.deployment.replaced_views import ReplacedViewStep
from fluvial.stream_apps.views.runtime.switchover import Switchover, read_held_rows
from support.dataflows import shared_workspace
from support.view_runs import plan_catalog

HELD = ViewRebuild("digest", raised_by=3, is_held=True, kept_generation=KeptGeneration(1, version_base=500))


@pytest.fixture(scope="module")
def view():
    return plan_catalog({"sites": "SELECT site, count(*) AS c FROM readings GROUP BY ALL"}).views[0]


def open_switchover(view, step_class, generation, rebuild=HELD, predecessor=None):
    context = SimpleNamespace(generation=generation, deployment=DeploymentRecord(rebuilds={view.name: rebuild}))
    switchover = Switchover(step_class(view, view.nodes[-1].traits.place), context, shared_workspace())
    if predecessor is not None:
        switchover.restore(arrays_of(predecessor.state()))
    return switchover


def change(view, sign, count):
    site, count_column = view.outputs
    return pa.table({ID: [7], SIGN: pa.array([sign], pa.int8()), site: ["north"], count_column: [count]})


def test_new_version_holds_its_rows_until_its_mark_also_after_restarts(view):
    new = open_switchover(view, ViewStep, 3)
    assert not new.admit(change(view, 1, 1))
    new.follow_mark(2)
    new = open_switchover(view, ViewStep, 3, predecessor=new)
    assert not new.admit(pa.concat_tables([change(view, -1, 1), change(view, 1, 2)]))

    new.follow_mark(3)
    new = open_switchover(view, ViewStep, 3, predecessor=new)

    assert new.admit(pa.concat_tables([change(view, -1, 2), change(view, 1, 3)]))
    [held] = read_held_rows(view, shared_workspace(), arrays_of(new.state()))
    assert held.to_pylist() == change(view, 1, 2).to_pylist()


def test_former_version_ends_at_the_mark_of_its_successor_only(view):
    # Its checkpoint may be from the edit with which it began.
    began = open_switchover(view, ViewStep, 3)
    began.follow_mark(3)
    former = open_switchover(view, ReplacedViewStep, 3, predecessor=began)
    assert former.admit(change(view, 1, 1))

    former.follow_mark(4)

    assert not open_switchover(view, ReplacedViewStep, 3, predecessor=former).admit(change(view, 1, 1))


def test_marks_and_held_rows_mean_nothing_outside_an_edit(view):
    new = open_switchover(view, ViewStep, 3)
    new.admit(change(view, 1, 1))
    released = open_switchover(view, ViewStep, 3, replace(HELD, is_held=False), predecessor=new)

    released.follow_mark(4)  # a restore or another worker group reads the marks of others

    assert released.admit(change(view, 1, 1))
    assert released.state() == {}


def test_kept_generation_is_stored():
    kept = DeploymentRecord(rebuilds={"sites": HELD})

    decoded = decode_deployment(encode_deployment(kept), worker_generation=10)

    assert (decoded.generation("sites"), decoded.row_generation("sites"), decoded.version_base("sites")) == (
        13,
        11,
        500,
    )
