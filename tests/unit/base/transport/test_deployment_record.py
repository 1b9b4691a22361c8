"""The records of earlier releases are converted when they are read, and all are written in the newest version."""

import json

import pytest

from fluvial.base.formats.versions import DEPLOYMENT_RECORD
from fluvial.base.transport.deployment import (
    AcceptedLoss,
    DeploymentRecord,
    FrozenRows,
    KeptGeneration,
    LegacyRebuild,
    RebuildInput,
    RecordedEdit,
    ReplacedTask,
    TableRebuild,
    ViewRebuild,
    decode_deployment,
    encode_deployment,
)
from fluvial.errors import TransportError

COMMON = {
    "digest": "d",
    "raised_by": 1,
    "status": "log",
    "topic": "",
    "first_offsets": [],
    "end_offsets": [],
    "horizon": None,
    "archive": "",
    "deletes_from": None,
    "keeps_below": 0,
    "lost_log": None,
    "earlier_digests": ["c"],
    "rules": {},
    "combines_partitions": False,
    "is_held": True,
    "right": None,
}
LEFT = {"topic": "a", "first_offsets": [1], "end_offsets": [5]}
RIGHT = {"topic": "b", "first_offsets": [0], "end_offsets": [7]}
HORIZON = {"skipped_before": 3, "complete_from": 4}
EDIT = {"end_offsets": [2], "columns": {}, "checks": {"n > 0": ["n"]}}
SEEDED = {"tables": [LEFT | {"seed": 9}], "frozen_rows": {"column": "t", "before_ms": 8}}
KEPT = {"kept_generation": {"raised_by": 1, "version_base": 5, "has_former_ended": True}}
SHARED = {"digest": "d", "raised_by": 1, "earlier_digests": ("c",), "is_held": True}
INPUTS = (RebuildInput("a", (1,), (5,)), RebuildInput("b", (0,), (7,)))


@pytest.mark.parametrize(
    ("name", "attributes", "version", "expected"),
    [
        ("p", LEFT | {"right": RIGHT}, 1, LegacyRebuild(**SHARED, attributes=LEFT | {"right": RIGHT})),
        (
            "p",
            {"keeps_below": 2, "lost_log": HORIZON},
            1,
            LegacyRebuild(**SHARED, attributes={"keeps_below": 2, "lost_log": HORIZON}),
        ),
        ("v", {"status": "removed"}, 1, ViewRebuild(**SHARED, status="removed")),
        ("v", {"tables": [LEFT, RIGHT], "archive": "/a"}, 1, ViewRebuild(**SHARED, inputs=INPUTS, archive="/a")),
        (
            "v",
            SEEDED,
            2,
            ViewRebuild(**SHARED, inputs=(RebuildInput("a", (1,), (5,), 9),), frozen_rows=FrozenRows("t", 8)),
        ),
        (
            "v",
            {"has_restored_rows": True, "snapshot": "s"},
            3,
            ViewRebuild(**SHARED, has_restored_rows=True, snapshot="s"),
        ),
        ("v", KEPT, 8, ViewRebuild(**SHARED, kept_generation=KeptGeneration(1, 5, has_former_ended=True))),
        (
            "table:t",
            {"tables": [LEFT], "keeps_below": 2, "combines_partitions": True},
            1,
            TableRebuild(**SHARED, inputs=INPUTS[:1], keeps_below=2, combines_partitions=True),
        ),
        (
            "table:t",
            {"edits": [EDIT], "undone_deletions": ["s"], "moved_seed": 9},
            3,
            TableRebuild(**SHARED, edits=(RecordedEdit(**EDIT),), undone_deletions=("s",), moved_seed=9),
        ),
    ],
)
def test_old_rebuild_is_converted_and_then_written_in_the_newest_version(name, attributes, version, expected):
    document = {"format": version, "rebuilds": {name: COMMON | attributes}, "recorded_generation": 0, "revision": 1}

    deployment = decode_deployment(json.dumps(document).encode(), 0)

    assert deployment == DeploymentRecord(rebuilds={name: expected}, revision=1)
    assert json.loads(encode_deployment(deployment))["format"] == DEPLOYMENT_RECORD.newest
    assert decode_deployment(encode_deployment(deployment), 0) == deployment


def test_attributes_that_were_stored_beside_the_rebuilds_are_converted():
    document = {
        "format": 4,
        "rebuilds": {"v": COMMON, "table:t": COMMON},
        "recorded_generation": 0,
        "revision": 1,
        "losses": {"v": [{"kind": "lost", "topic": "a", "description": "records"}]},
        "dropped_before_ms": {"v": 7},
        "former_tasks": {"table:t": [{"event_base": 1, "router_generation": 2, "end_offset": 3}]},
    }
    assert decode_deployment(json.dumps(document).encode(), 0).rebuilds == {
        "v": ViewRebuild(**SHARED, losses=(AcceptedLoss("lost", "a", "records"),), dropped_before_ms=7),
        "table:t": TableRebuild(**SHARED, former_tasks=(ReplacedTask(1, 2, 3),)),
    }


def test_the_record_adds_the_workers_generation_and_refuses_a_newer_format():
    rebuilds = {"fine": ViewRebuild("d", 1, snapshot="present")}
    stored = encode_deployment(DeploymentRecord(2, rebuilds, 2, 8))
    deployment = decode_deployment(stored, 4)
    assert deployment == DeploymentRecord(4, rebuilds, 2, 8)
    assert (deployment.generation("fine"), deployment.generation("other")) == (5, 4)
    with pytest.raises(TransportError, match="format 99"):
        decode_deployment(json.dumps(json.loads(stored) | {"format": 99}).encode(), 0)


def test_former_tasks_are_stored_until_the_workers_continue_the_table():
    waiting = TableRebuild("d", 1, "paused", former_tasks=(ReplacedTask(0, 0, 7), ReplacedTask(5, 0, 9)))
    deployment = DeploymentRecord(rebuilds={"table:t": waiting})
    assert decode_deployment(encode_deployment(deployment), 0) == deployment
    assert waiting.with_status("log").former_tasks == ()


def test_a_rebuild_that_was_reading_an_archive_is_still_waiting():
    stored = {"rebuilds": {"p": COMMON | LEFT | {"status": "archive"}}, "recorded_generation": 0, "revision": 1}
    assert decode_deployment(json.dumps(stored).encode(), 0).rebuilds["p"].is_waiting
