"""Creates the objects that execute a plan in a worker's partition: an operator for each table and view, and their graph.

The plan's steps name these classes as text, so that only the code that runs is imported. The graph computes the work that several
steps have in common.
"""

from pkgutil import resolve_name

from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.worker.branch import Graph
from fluvial.stream_apps.worker.operators.protocol import Operator, OperatorContext
from fluvial.stream_apps.worker.rebuilds import StageRebuilds


def build_operator(step: Step, context: OperatorContext) -> Operator:
    """Return an operator with an empty state. Its package is imported when it is first needed."""
    operator_class: type[Operator] = resolve_name(step.choose_operator())
    return operator_class.from_step(step, context)


def build_graph(plan: TopicPlan, rebuilds: StageRebuilds) -> Graph | None:
    """Return the graph of a topic's steps, if any of them has one."""
    name = next((step.graph for step in plan.steps if step.graph), None)
    return None if name is None else resolve_name(name)(plan, rebuilds)
