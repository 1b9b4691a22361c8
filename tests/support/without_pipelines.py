"""A plugin for pytest, with which Python cannot find the folder of pipelines: ``pytest -p support.without_pipelines``."""

import sys

sys.modules["fluvial.pipelines"] = None  # type: ignore[assignment]
