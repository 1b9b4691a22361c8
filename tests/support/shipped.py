"""The shipped pipelines as planned, for tests that give them to the engine, the oracle or a stage."""

from fluvial.pipelines.shipped import DECLARATION
from fluvial.stream_apps.plan.graph import Catalog

PIPELINES = Catalog([DECLARATION]).engine.pipelines
_BY_NAME = {pipeline.name: pipeline for pipeline in PIPELINES}

SENSOR_MINUTE = _BY_NAME["sensor_minute"]
SENSOR_HOUR = _BY_NAME["sensor_hour"]
SITE_DAY = _BY_NAME["site_day"]
NETWORK_MINUTE = _BY_NAME["network_minute"]
HASHTAG_MINUTE = _BY_NAME["hashtag_minute"]
TRENDING_HOUR = _BY_NAME["trending_hour"]
AUTHOR_SESSIONS = _BY_NAME["author_sessions"]
