"""A process plans the shipped pipelines once for equal settings."""

from unittest import mock

from fluvial.pipelines.shipped import DECLARATION
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_undeployed_catalog


def test_plan_does_not_depend_on_what_is_deployed():
    is_deployed = mock.Mock()
    Catalog([DECLARATION], is_deployed=is_deployed)
    is_deployed.assert_not_called()


def test_only_equal_settings_share_a_catalog():
    catalog = load_undeployed_catalog(Settings())
    assert load_undeployed_catalog(Settings()) is catalog
    for changes in ({"kafka": {"topic_prefix": "a."}}, {"sink": {"retention_days": 3}}, {"worker": {"repair": False}}):
        assert load_undeployed_catalog(Settings(**changes)).engine.pipelines != catalog.engine.pipelines
