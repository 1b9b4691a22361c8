"""The plans of the releases up to 0.6. Importing this loads neither DuckDB nor Arrow.

A different plan stores a different state, and gives rows different ids. So a view keeps the plan with which it began until it is
rebuilt, and a released version of the planner never changes. `released_planner` reproduces these versions:

1. Is the outline of the view. It has a shuffle topic of its own, and may have begun without epochs.
2. Has epochs from its first record on, and more rules that save work.
3. Uses the shuffle topic of all views, and scans the views that it reads.
4. Handles each `SpecialCase`. A view without any skips it.
5. Does less work in a backlog, and orders integer keys.
6. Stores fewer rows, and sorts backlogs. It has a second, compact plan for views that would need expired events.
7. Publishes ids that follow from the unique key of a view. A view skips it unless it has one, or scans a view that has.
8. Reorders joins and decorrelates subqueries. A view skips it unless that changes its nodes or a scanned view.

Versions 2 to 4 are deployed too: a rebuild chose one if no newer plan could continue the view's frozen states.

`ReleasedPlan` is a view with such a plan. The functions below tell commands which topics these plans use, and which faults they
have. A `SpecialCase` is SQL whose direct translation would be wrong or imprecise.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any

from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHUFFLE_SCHEMA
from fluvial.stream_apps.plan.views.special_cases import SpecialCase

LAST_RELEASED_VERSION = 8
# What versions 1 to 3 get wrong, beyond the documented tolerance and limits. In the warning, each text follows "its plan".
_FAULTS = {
    SpecialCase.DECIMAL_MEAN: "can round a mean of decimals to another cent",
    SpecialCase.LOSSY_TYPE: "passes a VARIANT, a UNION, a nested BIT or an aggregate's state on in a form that loses it",
    SpecialCase.REPEATED_UNNEST: "does not run all unnest calls of a SELECT together",
    SpecialCase.TABLE_OR_COLUMN: "confuses a table with a column of the same name",
    SpecialCase.UNTYPED_NULL: "takes a column that is just NULL for an integer",
    SpecialCase.UNUSED_COLUMN: "leaves out the rows for which an unused column fails",
}


@dataclass(frozen=True, eq=False)
class ReleasedPlan(PlannedView):
    """A view with the plan of an earlier release, and with the plans of the versions before that one.

    Attributes:
        version: the version of the planner that has made ``nodes``.
        earlier_plans: its ``nodes`` in the earlier versions, by version.
        compact_nodes: its ``nodes`` in the compact plan of its version, if that is another plan.
        earlier_compact_plans: its ``compact_nodes`` in the earlier versions, by version.
        oldest_version: the plans before this version do not suit the retention of its tables, so workers do not continue them.
        first_correct_version: the plans before this version get its ``special_cases`` wrong.
    """

    version: int = 1
    earlier_plans: Mapping[int, tuple[Node, ...]] = field(default_factory=dict)
    compact_nodes: tuple[Node, ...] = ()
    earlier_compact_plans: Mapping[int, tuple[Node, ...]] = field(default_factory=dict)
    oldest_version: int = 1
    first_correct_version: int = 1

    @cached_property
    def versions(self) -> "tuple[ReleasedPlan, ...]":
        """The view with the plan of each version, the oldest first."""
        if not self.earlier_plans:
            return (self,)
        *plans, (version, nodes) = self.earlier_plans.items()
        previous = replace(self, version=version, nodes=nodes, earlier_plans=dict(plans))
        previous = replace(previous, compact_nodes=(), oldest_version=1)
        return (*(previous.with_former_text() if self.version == 6 else previous).versions, self)

    @cached_property
    def compact(self) -> "ReleasedPlan":
        """The view with its compact plan of the same version; this plan itself if there is none."""
        if not self.compact_nodes:
            return self
        earlier_plans = {**self.earlier_plans, **self.earlier_compact_plans}
        return replace(self, nodes=self.compact_nodes, compact_nodes=(), earlier_plans=earlier_plans)

    def list_continued_versions(self) -> "list[ReleasedPlan]":
        """Return the view with each plan that workers may continue. The preferred ones come first."""
        plans = []
        for view in (view for view in reversed(self.versions) if view.version >= self.oldest_version):
            plans.append(view)
            if self.compact_nodes and view.version in (*self.earlier_compact_plans, self.version):
                plans.append(self.compact.in_version(view.version))
        return plans

    def in_version(self, version: int) -> "ReleasedPlan":
        """Return the view with its newest plan up to a version."""
        return next(view for view in reversed(self.versions) if view.version <= version)

    def with_plan(self, version: int, nodes: tuple[Node, ...]) -> "ReleasedPlan":
        """Return the view with the plan of a later version."""
        return replace(
            self, version=version, nodes=nodes, earlier_plans={**self.earlier_plans, self.version: self.nodes}
        )

    def with_plans(self, version: int, nodes: tuple[Node, ...], compact_nodes: tuple[Node, ...]) -> "ReleasedPlan":
        """Return the view with the regular and the compact plan of a later version."""
        own_compact_plan = {self.version: self.compact_nodes} if self.compact_nodes else {}
        earlier = {**self.earlier_compact_plans, **own_compact_plan}
        return replace(self.with_plan(version, nodes), compact_nodes=compact_nodes, earlier_compact_plans=earlier)

    def with_former_text(self) -> "ReleasedPlan":
        """Return the view with the queries that the versions before 6 compute."""
        return replace(self, declared=self.declared.former, upstream=tuple(view.former for view in self.upstream))

    @property
    def begins_with_epochs(self) -> bool:
        """Whether it has epochs from its first record on."""
        return self.version >= 2

    @property
    def has_shared_shuffle(self) -> bool:
        """Whether it uses the shuffle topic of all views, instead of one of its own."""
        return self.version >= 3

    @property
    def shuffle_topic(self) -> str:
        return super().shuffle_topic if self.has_shared_shuffle else self.own_shuffle_topic

    @property
    def shuffle_schema(self) -> dict[str, Any]:
        return super().shuffle_schema if self.has_shared_shuffle else SHUFFLE_SCHEMA

    @cached_property
    def has_microsecond_ids(self) -> bool:
        """Whether its published ids continue the order of its table below the millisecond. Never before version 6."""
        return self.version >= 6 and super().has_microsecond_ids

    @cached_property
    def id_key(self) -> tuple[str, ...] | None:
        """The columns from which the ids of its published rows are derived. Always None before version 7."""
        return super().id_key if self.version >= 7 else None

    def _find_deciding_outputs(self) -> tuple[str, ...] | None:
        """Before version 8, only the key of a row may decide its task."""
        deciding_outputs = super()._find_deciding_outputs()
        traits = self.nodes[-1].traits
        return deciding_outputs if self.version >= 8 or set(traits.partitioning or ()) <= set(traits.key) else None

    def _list_digest_tags(self) -> list[str]:
        return ["epochs"] * self.begins_with_epochs + ["sharing"] * self.has_shared_shuffle


def as_first_plan(view: PlannedView) -> ReleasedPlan:
    """Return a view with the plan of version 1, without any planning."""
    values = {one.name: getattr(view, one.name) for one in fields(PlannedView)}
    return replace(ReleasedPlan(**values), nodes=view.outline_nodes)


def list_shuffle_schemas(view: PlannedView) -> dict[str, dict[str, Any]]:
    """Return the Avro schema of each shuffle topic that a present view may be deployed with."""
    return {view.own_shuffle_topic: SHUFFLE_SCHEMA, view.shuffle_topic: view.shuffle_schema}


def list_ended_shuffle_topics(views: Iterable[PlannedView], digests: Mapping[str, str]) -> list[str]:
    """Return the own shuffle topics that views no longer use. ``digests`` has the plans of their finished rebuilds, by view."""
    rebuilt = (view.as_deployed([digests[view.name]]) for view in views if view.name in digests)
    return [
        view.own_shuffle_topic
        for view in rebuilt
        if view.matches(digests[view.name]) and view.own_shuffle_topic not in view.topics.values()
    ]


def describe_faults(view: PlannedView, deployed: PlannedView) -> str | None:
    """Return a warning if the deployed plan of a view can give wrong rows."""
    if not isinstance(deployed, ReleasedPlan):
        return None
    if view.has_former_text and not deployed.has_former_text:
        remedy = f"to keep their order, run `fluvial apply --rebuild {view.name}`"
        return f"View {view.name} sorts the items that it takes out of a list and collects again; {remedy}."
    problems = ", and ".join(sorted(_FAULTS[case] for case in deployed.special_cases if case in _FAULTS))
    if not problems or deployed.version >= deployed.first_correct_version:
        return None
    return f"View {view.name} may have wrong rows: its plan {problems}; run `fluvial apply --rebuild {view.name}`."


def is_worth_sharing(plan: PlannedView) -> bool:
    """Return whether a new view may get a plan in order to share work. Older ones have faults, or are slow in a backlog."""
    return not isinstance(plan, ReleasedPlan) or plan.version >= 5


def list_last_plans(view: PlannedView) -> list[ReleasedPlan]:
    """Return the plans that a view had in the last two versions. Other views may have frozen states that only fit these."""
    newest = [plan for plan in view.released_plans[:1] if isinstance(plan, ReleasedPlan)]
    return [*newest, *(plan.in_version(LAST_RELEASED_VERSION - 1) for plan in newest)]


def loses_plans_to_retention(view: PlannedView) -> bool:
    """Return whether a retention forbids workers to continue some of the plans that a view may be deployed with."""
    return view.has_expiring_input and all(plan.has_shared_shuffle for plan in view.released_plans)
