"""Which tables the plan of an edit does not sample."""

from unittest.mock import Mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.stores.losses import _is_doubtful
from fluvial.deployment.stores.sink_progress import SinkProgress, TopicEnds, WrittenOffsets
from fluvial.operations.apply.planning import trusted_views
from support.view_runs import plan_catalog


@pytest.fixture(scope="module")
def views():
    select = "SELECT site FROM readings"
    return plan_catalog({"lower_view": select, "upper_view": "FROM lower_view", "other_view": select}).views


@pytest.mark.parametrize(
    ("edited", "retention_ms", "expected"),
    [("", 0, set()), ("upper_view", 0, {"other_view"}), ("upper_view", 1, set())],
)
def test_only_views_apart_from_an_edit_are_trusted(views, monkeypatch, edited, retention_ms, expected):
    digests = {view.name: view.digest for view in views} | {edited: "former"}
    deployment = DeploymentRecord(retentions={"readings": retention_ms})
    deployed = Mock(deployment=deployment, current=lambda name: [Mock(fingerprint=digests[name])])
    assert not trusted_views.list_trusted_views(views, deployed)
    monkeypatch.setattr(trusted_views, "MANY_TABLES", len(views))
    assert trusted_views.list_trusted_views(views, deployed) == expected


def test_progress_can_end_the_trust():
    topics = {"rows": TopicEnds("first", (1,), (1,))}
    lost = WrittenOffsets("first", (1,), 0, is_lost=True)
    assert not _is_doubtful(SinkProgress(0, topics), "rows", topics)
    for progress in (
        None,
        SinkProgress(0, {}),
        SinkProgress(0, topics, lost),
        SinkProgress(0, {"rows": TopicEnds("other", (1,), (1,))}),
    ):
        assert _is_doubtful(progress, "rows", topics)
