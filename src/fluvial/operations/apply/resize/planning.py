"""Decides whether `fluvial apply` changes the number of tasks, and adds that change and its steps to the plan.

A resize comes first if an earlier one was interrupted, or if a topic has got more partitions ("growth"), because workers have
stopped in both cases. It comes last if ``worker.parallelism`` has changed, or if a table with several partitions needs a router.
"""

from collections.abc import Iterator
from dataclasses import replace
from operator import itemgetter

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.division import choose_default_tasks
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.changes.compare import lost_checkpoints
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.deployment.journal import Journal
from fluvial.deployment.provision.divisions import choose_first_division, count_task_partitions
from fluvial.operations.apply.changes import Change, ChangePlan, PlanOptions
from fluvial.operations.apply.executor import PlanAgain
from fluvial.operations.apply.resize.growth import count_old_partitions, find_growth_time
from fluvial.operations.apply.resize.steps import CatchUp, LiftSeals, MoveState, SwitchTasks, TakeSnapshot
from fluvial.operations.apply.steps.finishing import CleanUp
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.worker.rebuilds import select_sql_components
from fluvial.stream_apps.worker.seals import SEAL

# The name of the change, in a plan.
SUBJECT = "tables and views"


class ResizePlanner:
    """Compares the deployed tasks with the setting and the topics. Blocking; raises a `FluvialError` if Kafka fails."""

    def __init__(self, settings: Settings, catalog: Catalog, options: PlanOptions) -> None:
        self._settings = settings
        self._options = options
        self._catalog = read_deployed_catalog(settings, catalog)
        self._topics = list(self._catalog.plans(settings.worker.pipelines))
        self._deployed = read_deployed(settings, self._topics)

    def plan_first_step(self) -> ChangePlan | None:
        """Return a plan for an interrupted resize or for added partitions, or None.

        Nothing else can be planned until it is applied.
        """
        deployed = self._deployed
        deployment = deployed.deployment
        # The checkpoints also show the seals if the deployment record is lost.
        seal = max([deployment.seal, *(one.values.get(SEAL, 0) for one in deployed.manifests.values())])
        if seal > deployment.lifted_seal:
            effect = "let the workers continue with the previous tasks"
            if division := Journal(self._settings).find_division(seal):
                effect = f"let the workers continue with the moved state, in {count_of(division.tasks, 'task')}"
            change = Change(SUBJECT, "resize", 0, ("a resize was interrupted, or is still running",), (effect,))
            steps = (SwitchTasks() if division else LiftSeals(), CleanUp(), TakeSnapshot(), PlanAgain())
            return ChangePlan((change,), deployment=replace(deployment, seal=seal), steps=steps)
        losses = {topic: loss for topic in self._topics if (loss := lost_checkpoints(topic, deployed))}
        has_only_grown = losses and not any(has_lost_records for _, has_lost_records in losses.values())
        if not has_only_grown or not self._can_move_after_growth():
            return None
        old_tasks = max(count_old_partitions(deployed, topic) for topic in self._topics)
        tasks = self._settings.worker.parallelism or choose_default_tasks(max(self._list_counts()), old_tasks)
        change = _describe_resize(tuple(reason for reason, _ in losses.values()), tasks)
        moving = (MoveState(tasks), SwitchTasks(), CatchUp())
        return ChangePlan((change,), deployment=deployment, steps=(*moving, CleanUp(), TakeSnapshot(), PlanAgain()))

    def extend(self, plan: ChangePlan) -> ChangePlan:
        """Return a plan that ends with the resize that ``worker.parallelism`` asks for, or that adds routers."""
        if self._options.restored:
            return plan
        tasks = self._settings.worker.parallelism
        division = plan.deployment.division
        counts = {division.tasks} if division.is_routed else self._list_counts()
        is_requested = tasks is not None and not counts <= {tasks}
        if tasks is not None and is_requested:
            most_tasks = count_of(max(counts), "task")
            deployed_tasks = most_tasks if len(counts) == 1 else f"{min(counts)} to {most_tasks}"
            reason = f"worker.parallelism is {tasks}, but they have {deployed_tasks}"
        elif unrouted_counts := self._list_unrouted_tables():
            name, partitions = max(unrouted_counts.items(), key=itemgetter(1))
            tasks = tasks or choose_default_tasks(partitions, self._count_present_tasks())
            reason = f"table {name} has {partitions} partitions, and needs a router to keep each key in one task"
        else:
            return plan
        change = _describe_resize((reason,), tasks)
        after_plan = replace(self._deployed, deployment=plan.deployment)
        if names := list_absent_steps(self._settings, self._catalog, after_plan):
            if not is_requested:  # that would hold up all other changes
                return plan
            need = f"the declaration of {', '.join(names)}, whose state must move too; or --drop-removed"
            change = replace(change, needs=(need,))
        steps = (MoveState(tasks), SwitchTasks(), CleanUp(), TakeSnapshot()) if self._options.waits else ()
        return replace(plan, changes=(*plan.changes, change), steps=(*plan.steps, *steps))

    def _list_unrouted_tables(self) -> dict[str, int]:
        """Return the partitions of each table that has several and no router, unless the deployment is yet to begin."""
        settings = self._settings
        deployment = self._deployed.deployment
        if deployment.division.is_routed or self._options.survey is not None:  # a restore should end soon
            return {}
        counts = count_task_partitions(settings, self._catalog)
        tables = [table for table in self._catalog.select_tables(settings.worker.pipelines) if counts[table.topic] > 1]
        if not tables or choose_first_division(settings, self._catalog, deployment).is_routed:
            return {}
        return {table.name: counts[table.topic] for table in tables}

    def _count_present_tasks(self) -> int:
        topics = (topic for topic in self._topics if self._deployed.checkpoints_of(topic))
        return max((count_old_partitions(self._deployed, topic) for topic in topics), default=1)

    def _list_counts(self) -> set[int]:
        return {len(log.end_offsets) for log in self._deployed.logs.values()}

    def _can_move_after_growth(self) -> bool:
        """Return whether the state is whole, and has nothing from after the added partitions. If not, tables are rebuilt."""
        deployed = self._deployed
        deployment = deployed.deployment
        options = self._options
        is_rebuilding = any(rebuild.is_unfinished for rebuild in deployment.rebuilds.values())
        is_rebuilding = is_rebuilding or bool(deployment.list_split_tables())
        asks_for_rebuild = options.rebuild or options.restored or options.incomplete or deployed.is_generation_raised
        if is_rebuilding or asks_for_rebuild or deployment.division.is_routed or any(self._list_edited_steps()):
            return False
        manifests = {place: one for place, one in deployed.manifests.items() if place.topic in self._topics}
        if list_absent_steps(self._settings, self._catalog, deployed):
            return False
        if any(one.next_offset < deployed.log(at.topic).first_offsets[at.partition] for at, one in manifests.items()):
            return False
        if (grown_at_ms := find_growth_time(self._settings, self._catalog, deployed)) is None:
            return True
        # Workers that know no seals go on for some seconds.
        table_topics = {table.topic for table in self._catalog.tables.values()}
        offsets = {
            (at.topic, at.partition): one.next_offset for at, one in manifests.items() if at.topic in table_topics
        }
        later_records = KafkaAdmin.connect(self._settings.kafka).first_since(dict.fromkeys(offsets, grown_at_ms + 1))
        return all(offsets[place] <= offset for place, (offset, _) in later_records.items())

    def _list_edited_steps(self) -> Iterator[str]:
        names = self._settings.worker.pipelines
        for table in map(TableStep, self._catalog.select_tables(names)):
            if self._deployed.description(table.name) not in ({}, table.describe()):
                yield table.name
        for view in self._catalog.select_views(names):
            states = self._deployed.current(view.name)
            if not states or not all(view.can_continue(state.fingerprint) for state in states):
                yield view.name


def list_absent_steps(settings: Settings, catalog: Catalog, deployed: Deployed) -> list[str]:
    """Return the tables and views that have a state, but that the settings do not select. A resize would lose it."""
    plans = catalog.plans(settings.worker.pipelines)
    selected_names = {step.name for plan in plans.values() for step in plan.steps}
    stored_names = {name for one in deployed.manifests.values() for name in select_sql_components(one.values)}
    absent_names = (stored_names - selected_names) & deployed.states_by_owner.keys()
    return sorted(name.removeprefix(TABLE_PREFIX) for name in absent_names)


def _describe_resize(reasons: tuple[str, ...], tasks: int) -> Change:
    effects = (
        f"copy their state into {count_of(tasks, 'task')}, which takes as much storage again until the old files are removed",
        "pause the views for the last changes. Their rows stay, and producers go on",
    )
    return Change(SUBJECT, "resize", 0, reasons, effects)
