"""Fingerprints of declarations. A state with another fingerprint belongs to another declaration, and must not be continued."""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from types import FunctionType
from typing import Any

from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates import Aggregate
from fluvial.pipelines.aggregates.base import is_built_in_class
from fluvial.pipelines.aggregates.series import EXCHANGE_STATE, Increase
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.plan.function_digests import PipelineFunctionDescriber
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.upgrade.digests import digest_pipeline_repr, digest_rekey_repr, digest_rule_repr
from fluvial.stream_apps.declare.defaults import NO_EFFECT_ON_STATE
from fluvial.stream_apps.declare.digest_suffixes import add_suffix
from fluvial.stream_apps.declare.used_definitions import describe_definitions
from fluvial.stream_apps.plan.digests import Fingerprint, digest_text

# The names of classes are part of the digests in checkpoints.
_STORED_NAMES: Mapping[type, str] = {PlannedPipeline: "Pipeline", PlannedRekey: "Rekey"}


def digest_of(declared: Any) -> str:
    """Return a short digest of declarations and plain values.

    Raises:
        PipelineError: the source of a function cannot be read.
    """
    return digest_text(ascii(canonical(declared)))


def _digest_with_definitions(declared: Any) -> str:
    definitions: list[str] = []
    digest = digest_text(ascii(canonical(declared, definitions.extend)))
    return add_suffix(digest, sorted(set(definitions)))


def canonical(declared: Any, note_definitions: Callable[[list[str]], None] = lambda _: None) -> Any:
    """Return a declaration as plain values. Fields that have their default are left out, so adding one changes no digest.

    ``note_definitions`` gets those that each of its functions uses.
    """
    if declared is None or isinstance(declared, str | int):
        return declared
    if isinstance(declared, Pipeline):
        declared = _without_early_sessions(declared)
    if dataclasses.is_dataclass(declared) and not isinstance(declared, type):
        values = {
            field.name: getattr(declared, field.name)
            for field in dataclasses.fields(declared)
            if field.metadata != NO_EFFECT_ON_STATE and getattr(declared, field.name) != field.default
        }
        if isinstance(declared, Aggregate):
            values |= _own_code(type(declared))
        return _STORED_NAMES.get(type(declared), type(declared).__name__), canonical(values, note_definitions)
    if isinstance(declared, Mapping):
        return sorted((name, canonical(value, note_definitions)) for name, value in declared.items())
    if isinstance(declared, list | tuple):
        return [canonical(item, note_definitions) for item in declared]
    if isinstance(declared, datetime):
        return declared.astimezone(UTC).isoformat()
    if isinstance(declared, float) and declared.is_integer():
        return int(declared)
    if callable(declared):
        if not isinstance(declared, FunctionType):
            raise PipelineError(f"{declared!r} is not a function with a source", hint="wrap it: lambda events: …")
        note_definitions(_list_definitions(declared))
        return _describe_function(declared)
    return declared


def _without_early_sessions(pipeline: Pipeline) -> Pipeline:
    """Only a clock decides when sessions get early rows, so their interval is not part of the state."""
    has_early_sessions = pipeline.window.is_merging and pipeline.early_ms
    return dataclasses.replace(pipeline, early_ms=0) if has_early_sessions else pipeline


def _own_code(kind: type[Aggregate]) -> dict[str, Any]:
    """Return what a user has written into the class of an aggregate; nothing for a built-in one."""
    user_classes = [base for base in kind.__mro__[:-1] if not is_built_in_class(base)]
    if not user_classes:
        return {}
    methods = {
        f"{base.__name__}.{name}": method
        for base in user_classes
        for name, method in vars(base).items()
        if name in ("start", "open", "locate", "add", "merge", "close", "result")
    }
    # Subclasses of `Increase` continue checkpoints that lack these fields.
    added = EXCHANGE_STATE if issubclass(kind, Increase) else {}
    state = {name: field_type for name, field_type in kind.state.items() if name not in added}
    types = [[(name, field_type.__name__) for name, field_type in fields.items()] for fields in (kind.inputs, state)]
    bases = [base.__name__ for base in kind.__mro__ if not base.__name__.startswith("_")]
    return {"<class>": (bases, methods, types, kind.result_type.__name__, kind.is_null_if_empty)}


def pipeline_fingerprint(
    pipeline: Pipeline, upstream_partitions: int, forwards: Iterable[PlannedRekey] = ()
) -> Fingerprint:
    """Return the fingerprint of a pipeline's windows. Only `Fingerprint.released` depends on what reads its rows."""
    if pipeline.identity_ms:
        without_identity = dataclasses.replace(pipeline, identity=(), identity_scope=(), identity_ms=0)
        before = pipeline_fingerprint(without_identity, upstream_partitions, forwards)
        return Fingerprint(_digest_with_definitions((pipeline, upstream_partitions)), before.released, before.digest)
    pipeline = _without_early_sessions(pipeline)
    of_repr = digest_pipeline_repr(pipeline, canonical(pipeline.window), upstream_partitions, forwards)
    return Fingerprint(_digest_with_definitions((pipeline, upstream_partitions)), of_repr)


def rekey_fingerprint(rekey: Rekey) -> Fingerprint:
    """Return the fingerprint of the copies in a rekeyed topic."""
    return Fingerprint(_digest_with_definitions(rekey), digest_rekey_repr(rekey))


def rule_fingerprint(rule: AlertRule) -> Fingerprint:
    """Return the fingerprint of an alert rule."""
    return Fingerprint(digest_of(rule), digest_rule_repr(rule))


@lru_cache(maxsize=1024)
def _describe_function(function: Any) -> Any:
    """Describe a function once per process: it may change the values that it uses, such as a cache."""
    return PipelineFunctionDescriber().describe(function)


@lru_cache(maxsize=1024)
def _list_definitions(function: FunctionType) -> list[str]:
    describer = PipelineFunctionDescriber()
    describer.describe(function)
    return describe_definitions(describer.functions, lambda module: module == function.__module__)
