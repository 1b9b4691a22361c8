"""Find the operator that a step names."""

from pkgutil import resolve_name

from fluvial.plan.steps import Step
from fluvial.stream_apps.operators.protocol import Operator, OperatorContext


def build_operator(step: Step, context: OperatorContext) -> Operator:
    """Return an operator with an empty state. Its package is imported when it is first needed."""
    operator_class: type[Operator] = resolve_name(f"fluvial.stream_apps.{step.operator}")
    return operator_class.from_step(step, context)
