"""Pipelines, copies and joins as the planner has completed them."""

from fluvial.declare.joins import JoinSide, PlannedJoin
from fluvial.declare.pipelines import Pipeline, Rekey

__all__ = ["JoinSide", "PlannedJoin", "PlannedPipeline", "PlannedRekey"]

PlannedPipeline = Pipeline
PlannedRekey = Rekey
