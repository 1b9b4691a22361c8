"""Descriptions of the functions of pipelines, for fingerprints. They name fluvial's classes by their stored paths."""

from fluvial.pipelines.plan.stored_paths import find_stored_module
from fluvial.stream_apps.declare.function_descriptions import FunctionDescriber


class PipelineFunctionDescriber(FunctionDescriber):
    """Describes functions as the checkpoints of pipelines do."""

    def _name_module(self, module: str, qualified_name: str) -> str:
        return find_stored_module(module, qualified_name)
