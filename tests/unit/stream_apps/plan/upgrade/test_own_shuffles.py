"""A view's own shuffle topic is deleted as soon as no plan of it can use that."""

from unittest.mock import Mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.operations.apply.views import own_shuffles
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from support.released_plans import list_versions
from support.view_runs import plan_catalog


@pytest.mark.parametrize("status", ["log", "done"])
def test_topic_is_deleted_after_a_rebuild_onto_any_plan_with_the_shared_one(monkeypatch, status):
    catalog = plan_catalog({"v": "SELECT power, count(*) AS n FROM readings GROUP BY ALL"})
    [view] = catalog.views
    topic = view.own_shuffle_topic
    assert topic in as_first_plan(view).topics.values()
    deleted_topics = []
    monkeypatch.setattr(own_shuffles, "admin_client", Mock())
    monkeypatch.setattr(own_shuffles, "delete_checkpoints", Mock())
    monkeypatch.setattr(own_shuffles, "existing_topics", lambda _: {topic, view.shuffle_topic})
    monkeypatch.setattr(own_shuffles, "delete_topics", lambda _, topics: deleted_topics.extend(topics))

    is_shared_by_digest = {version.digest: version.has_shared_shuffle for version in (view, *list_versions(view))}
    assert sum(is_shared_by_digest.values()) > 1
    for digest, is_shared in (is_shared_by_digest | {"of another query": False}).items():
        deleted_topics.clear()
        own_shuffles.delete_own_shuffles(Mock(), catalog, DeploymentRecord(rebuilds={"v": Rebuild(digest, 1, status)}))
        assert deleted_topics == ([topic] if is_shared and status == "done" else [])
