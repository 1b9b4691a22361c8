"""The digest of a view depends on neither messages nor the names of classes and modules.

The digests here were computed by version 0.3.
"""

from contextlib import ExitStack
from dataclasses import is_dataclass, replace
from itertools import product

import pytest

from fluvial.stream_apps.declare.sql.definitions import ViewAlert
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views import nodes
from fluvial.stream_apps.plan.views.costs import describe_node
from fluvial.stream_apps.plan.views.digests import STORED_CLASSES
from fluvial.stream_apps.plan.views.obstacles import Fallback, Obstacle
from support.dataflows import plan

pytestmark = pytest.mark.slow
UNDIVIDED = "SELECT DISTINCT meter COLLATE NOCASE AS name FROM readings"
JOINED = "SELECT site, sum(amount) AS total FROM readings JOIN orders USING (meter) GROUP BY ALL"
# Of `UNDIVIDED`, if it had each obstacle.
DIGESTS = {
    Obstacle.AMBIGUOUS_ALIAS: "c865344b1bec616c",
    Obstacle.ARGUMENT_NAME: "1330458f3b0d3ec0",
    Obstacle.COLLATION: "bf3500f1716cbebf",
    Obstacle.COLUMNS_EXPRESSION: "bbefe5d3061e5c72",
    Obstacle.COMPOUND_SUBQUERY: "3003cc88c0ff77a8",
    Obstacle.CONTEXT_TYPES: "390db858e6aa3491",
    Obstacle.DISTINCT_ORDER: "c472ee9a56ddce09",
    Obstacle.EXPRESSION_AFTER_USING: "5df52396286121be",
    Obstacle.GROUPING_CONSTANT: "3ea8787543dbf431",
    Obstacle.GROUP_BY_ALL: "6fee9162e97d5705",
    Obstacle.INVALID_PARTS: "a7b589da0e4159ee",
    Obstacle.JOIN_TYPE: "8335a8703b417ce0",
    Obstacle.NESTED_STAR: "ad087ad9c8eda04c",
    Obstacle.NESTED_SUBQUERY: "ab38c7d14fd73f94",
    Obstacle.OPERAND_OF_IN: "1fd540fcb967638a",
    Obstacle.OUTER_COLUMNS: "8d0ba00fb82a2158",
    Obstacle.PERCENT_LIMIT: "9a7dfa1b8426646d",
    Obstacle.QUALIFIED_EXCLUDE: "6c40e80492ae924a",
    Obstacle.QUERY_TYPE: "a0e15de19373f454",
    Obstacle.RECURSION: "b3c8f0a850d3483e",
    Obstacle.REPEATED_MODIFIER: "d9df0bcfb599bf55",
    Obstacle.REPEATED_USING_COLUMN: "2b834871ef8219b0",
    Obstacle.SEVERAL_COLUMNS: "c4a1cebf012956f1",
    Obstacle.STRUCT_STAR: "80320350008363a8",
    Obstacle.SUBQUERY_IN_LIMIT: "46c35982373806b3",
    Obstacle.SUBQUERY_IN_OUTER_JOIN: "a6e53954cc7a665b",
    Obstacle.TABLE_FUNCTION: "46fe4b7d3c9a1a46",
    Obstacle.TABLE_TYPE: "070f7b78a3e5c34a",
    Obstacle.UNRESOLVED_NAME: "9452368d46dc1026",
}


def test_rewording_a_message_changes_no_digest(monkeypatch):
    view = as_first_plan(plan(UNDIVIDED))
    assert view.digest == DIGESTS[Obstacle.COLLATION]
    monkeypatch.setattr(nodes.Recompute, "description", property(lambda node: f"All of it: {node.fallback}"))
    for obstacle, digest in DIGESTS.items():
        monkeypatch.setattr(obstacle, "_value_", "other words.")
        node = replace(view.nodes[-1], fallback=Fallback(obstacle, "a.b"))
        assert describe_node(view, node) == "All of it: other words."
        assert replace(view, nodes=(*view.nodes[:-1], node)).digest == digest, obstacle.name


def test_renaming_or_moving_a_class_changes_no_digest():
    view = as_first_plan(plan(JOINED))
    alert = replace(view, declared=replace(view.declared, alert=ViewAlert("critical")))
    with ExitStack() as stack:
        for kind, attribute in product(STORED_CLASSES, ("__name__", "__qualname__", "__module__")):
            stack.callback(setattr, kind, attribute, getattr(kind, attribute))
            setattr(kind, attribute, "other")
        assert (view.digest, alert.digest) == ("07c819a6c711e99c", "265a6f2848a0dad9")


def test_every_class_of_a_plan_has_a_stored_name_of_its_own():
    classes = {value for value in vars(nodes).values() if isinstance(value, type) and is_dataclass(value)}
    assert classes - STORED_CLASSES.keys() == {nodes.Node, nodes.Traits, Fallback}
    assert len(set(STORED_CLASSES.values())) == len(STORED_CLASSES)
