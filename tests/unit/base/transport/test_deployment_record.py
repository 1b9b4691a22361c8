"""Each kind of rebuild has its own type, but all have the stored form of release 0.5."""

import json

import pytest

from fluvial.base.transport.deployment import (
    DeploymentRecord,
    FormerTask,
    LegacyRebuild,
    Rebuild,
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


@pytest.mark.parametrize(
    ("name", "attributes", "kind", "topics", "version"),
    [
        (
            "p",
            LEFT | {"right": RIGHT, "horizon": HORIZON, "deletes_from": 0, "rules": {"r": "e"}},
            LegacyRebuild,
            "",
            1,
        ),
        ("p", {"keeps_below": 2, "lost_log": HORIZON, "combines_partitions": True}, LegacyRebuild, "", 1),
        ("v", {"status": "removed"}, Rebuild, "", 1),
        ("v", {"tables": [LEFT, RIGHT], "archive": "/archive"}, ViewRebuild, "ab", 1),
        ("v", {"tables": [LEFT | {"seed": 9}], "frozen_rows": {"column": "t", "before_ms": 8}}, ViewRebuild, "a", 2),
        ("v", {"status": "removed", "has_restored_rows": True, "snapshot": "present"}, ViewRebuild, "", 3),
        ("table:t", {"tables": [LEFT], "keeps_below": 2, "combines_partitions": True}, TableRebuild, "a", 1),
        ("table:t", {"edits": [EDIT], "undone_deletions": ["s"], "moved_seed": 9}, TableRebuild, "", 3),
    ],
)
def test_rebuild_is_stored_as_it_was_read(name, attributes, kind, topics, version):
    rebuilds = {name: COMMON | attributes}

    deployment = decode_deployment(
        json.dumps({"rebuilds": rebuilds, "recorded_generation": 0, "revision": 1}).encode(), 0
    )

    assert type(deployment.rebuilds[name]) is kind
    assert [one.topic for one in deployment.rebuilds[name].inputs] == list(topics)
    stored = json.loads(encode_deployment(deployment))
    assert (stored["rebuilds"], stored["format"]) == (rebuilds, version)


def test_the_record_adds_the_workers_generation_and_refuses_a_newer_format():
    rebuilds = {"fine": ViewRebuild("d", 1, snapshot="present")}
    stored = encode_deployment(DeploymentRecord(2, rebuilds, 2, 8))
    deployment = decode_deployment(stored, 4)
    assert deployment == DeploymentRecord(4, rebuilds, 2, 8)
    assert (deployment.generation("fine"), deployment.generation("other")) == (5, 4)
    with pytest.raises(TransportError, match="format 99"):
        decode_deployment(json.dumps(json.loads(stored) | {"format": 99}).encode(), 0)


def test_former_tasks_are_stored_until_the_workers_continue_the_table():
    waiting = TableRebuild("d", 1, "paused", former_tasks=(FormerTask(0, 0, 7), FormerTask(5, 0, 9)))
    deployment = DeploymentRecord(rebuilds={"table:t": waiting})
    assert decode_deployment(encode_deployment(deployment), 0) == deployment
    assert b"former_tasks" not in encode_deployment(DeploymentRecord(rebuilds={"table:t": waiting.with_status("log")}))


def test_a_rebuild_that_was_reading_an_archive_is_still_waiting():
    stored = {"rebuilds": {"p": COMMON | LEFT | {"status": "archive"}}, "recorded_generation": 0, "revision": 1}
    assert decode_deployment(json.dumps(stored).encode(), 0).rebuilds["p"].is_waiting
