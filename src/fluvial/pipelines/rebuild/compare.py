"""Compare pipelines with checkpoints and with the record of rebuilds. No server is contacted."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, PipelineRebuild, Rebuild
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.compare import (
    describe_changes,
    find_rebuild_failures,
    list_stored_rules,
    lost_checkpoints,
    missed_records,
)
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.services import describe_unavailable
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates.named import NamedAggregates
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.plan.descriptions import declaration_digest, describe_pipeline
from fluvial.pipelines.plan.fingerprints import digest_of, pipeline_fingerprint, rekey_fingerprint, rule_fingerprint
from fluvial.pipelines.plan.graph import graph_of, select_planned
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.steps import reader_of
from fluvial.pipelines.plan.topics import forwards_in, rules_in
from fluvial.pipelines.rebuild.steps import RebuildUnit, plan_steps, with_dependents
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan


def pipeline_changes(pipeline: PlannedPipeline, plan: TopicPlan, deployed: Deployed) -> list[str]:
    """Return why the state of a pipeline cannot be continued; nothing if it can, or if there is none."""
    reasons = []
    if _is_declared_otherwise(pipeline, plan, deployed):
        reasons += describe_changes(deployed.description(pipeline.name), describe_pipeline(pipeline))
    for rule in rules_in(plan).get(pipeline.name, ()):
        reasons += _rule_changes(rule, pipeline, deployed)
    return reasons + (list(find_rebuild_failures(pipeline, deployed)) or missed_records(pipeline.name, deployed))


def keeps_its_columns(
    pipeline: PlannedPipeline, plan: TopicPlan, deployed: Deployed, new_columns: Collection[str]
) -> bool:
    """Return whether the workers have computed this declaration, except for the aggregates of some new columns."""
    aggregates = pipeline.aggregates
    names = [name for name in aggregates if name not in new_columns]
    if not names or not deployed.current(pipeline.name, pipeline.name):
        return False
    former = (
        NamedAggregates({name: aggregates[name] for name in names}) if isinstance(aggregates, Mapping) else tuple(names)
    )
    try:
        return not _is_declared_otherwise(replace(pipeline, aggregates=former), plan, deployed)
    except PipelineError:  # such as a distinct field without its aggregate
        return False


def rekey_changes(rekey: PlannedRekey, deployed: Deployed) -> list[str]:
    """Return why the copies in a declared rekeyed topic no longer follow from its declaration."""
    rebuild = deployed.deployment.rebuilds.get(rekey.topic)
    if rebuild is not None and rebuild.status == "removed":
        return ["it is declared again"]
    is_changed = _copies_differ(rekey, deployed) or (rebuild is not None and rebuild.digest != digest_of(rekey))
    return [f"what is copied to {rekey.topic} has changed"] if is_changed else []


def _is_declared_otherwise(pipeline: PlannedPipeline, plan: TopicPlan, deployed: Deployed) -> bool:
    name = pipeline.name
    rebuild = deployed.deployment.rebuilds.get(pipeline.name)
    if rebuild is not None and rebuild.status != "removed" and rebuild.digest != declaration_digest(pipeline):
        return True
    if pipeline.rekey is not None and pipeline.is_repartitioned:
        if _copies_differ(pipeline.rekey, deployed):
            return True
    elif deployed.current(f"rekey:{pipeline.repartition_topic}", name):
        return True
    if plan.upstream and lost_checkpoints(plan.upstream, deployed):
        return False  # the fingerprint depends on the number of its partitions
    upstream_partitions = len(deployed.log(plan.upstream).end_offsets) if plan.upstream else 0
    fingerprint = pipeline_fingerprint(pipeline, upstream_partitions, forwards_in(plan).get(name, ()))
    return any(
        state.topic != pipeline.source or not fingerprint.matches(state.fingerprint)
        for state in deployed.current(name, name)
    )


def _copies_differ(rekey: PlannedRekey, deployed: Deployed) -> bool:
    fingerprint = rekey_fingerprint(rekey)
    return any(
        not fingerprint.matches(s.fingerprint) for s in deployed.current(f"rekey:{rekey.topic}", reader_of(rekey))
    )


def _rule_changes(rule: AlertRule, pipeline: PlannedPipeline, deployed: Deployed) -> list[str]:
    fingerprint = rule_fingerprint(rule)
    rebuild = deployed.deployment.pipeline_rebuild(pipeline.name)
    digests = [state.fingerprint for state in deployed.current(f"alert:{rule.name}", pipeline.name)]
    if rule.name in rebuild.rules:
        if not all(map(fingerprint.matches, [*digests, rebuild.rules[rule.name]])):
            return [f"alert rule {rule.name!r} has changed"]
        if rebuild.is_unfinished:
            return []
    if not all(map(fingerprint.matches, digests)):
        return [f"alert rule {rule.name!r} has changed"]
    if digests or not deployed.current(pipeline.name, pipeline.name) or _is_ahead(rule, pipeline.source, deployed):
        return []
    return [f"alert rule {rule.name!r} is new and applies to the past"]


def _is_ahead(rule: AlertRule, topic: str, deployed: Deployed) -> bool:
    newest_ms = deployed.newest_ms(topic)
    return rule.since is not None and (newest_ms is None or ms_from_datetime(rule.since) > newest_ms)


def describe_new_rules(plans: Mapping[str, TopicPlan], deployed: Deployed) -> list[str]:
    """Return a note for each new alert rule that needs no rebuild."""
    stored = list_stored_rules(plans, deployed)
    return [
        f"Alert rule {rule.name!r} is new. It begins at its `since`, without a rebuild."
        for plan in plans.values()
        for rules in rules_in(plan).values()
        for rule in rules
        if rule.name not in stored and deployed.checkpoints_of(plan.topic) and _is_ahead(rule, plan.topic, deployed)
    ]


def find_left_out(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> dict[str, str]:
    """See `ChangesFacet`."""
    units = plan_steps(select_planned(catalog, settings.worker.pipelines))
    reasons = {
        name: [reason]
        for name, unit in units.items()
        if name in deployment.rebuilds and (reason := _mismatch(unit, catalog, deployment.rebuilds[name]))
    }
    extended = with_dependents(units, reasons)
    return {name: own[0] for name, own in extended.items() if isinstance(units[name].declared, PlannedPipeline)}


def _mismatch(unit: RebuildUnit, catalog: Catalog, rebuild: Rebuild) -> str:
    if reason := describe_unavailable(rebuild):
        return reason
    rules = {
        rule.name: rule_fingerprint(rule).digest for rule in graph_of(catalog).alerts if rule.pipeline == unit.name
    }
    declared = unit.declared
    digest = declaration_digest(declared) if isinstance(declared, PlannedPipeline) else digest_of(declared)
    deployed_rules = rebuild.rules if isinstance(rebuild, PipelineRebuild) else {}
    differing = {own for rule, own in rules.items() if deployed_rules.get(rule, own) != own}
    differing |= {digest} - {rebuild.digest}
    if not differing and (deployed_rules.keys() <= rules.keys() or not rebuild.is_unfinished):
        return ""
    if rebuild.is_unfinished or differing <= set(rebuild.earlier_digests):
        return "another declaration of it is deployed"
    raise ChangeError(f"{unit.name} has changed since the last `fluvial apply`", hint=APPLY_HINT)
