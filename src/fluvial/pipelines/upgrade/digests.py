"""The digests in the checkpoints of release 0.1, which hashed the repr of its declarations."""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.plan.function_digests import PipelineFunctionDescriber
from fluvial.pipelines.plan.planned import PlannedRekey
from fluvial.stream_apps.plan.digests import digest_text

# The fields that its classes had.
_PIPELINE_FIELDS = (
    *("source", "event", "key", "window", "aggregates", "table", "time", "closed_by", "event_time", "lateness_ms"),
    *("idle_timeout_ms", "early_ms", "identity", "identity_has_time", "value", "distinct", "top", "top_k", "upstream"),
)
_REKEY_FIELDS = ("source", "topic", "event", "fields", "key", "explode", "explode_as", "announce_ms")
_RULE_FIELDS = (
    *("name", "pipeline", "condition", "column", "where", "severity", "raise_after", "clear_after", "since"),
)


class _Verbatim(str):
    """A text that is its own repr."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


_NO_TABLE = _Verbatim("Table(name='', partition_key=(), bucket='day', clustering=(), retention_days=0)")


class NamingFunctionDescriber(PipelineFunctionDescriber):
    """Describes functions as the checkpoints of version 0.1 do, which know objects only by the name of their type."""

    def _describe_object(self, value: Any, module: str) -> Any:
        return self._name_object(value)


def digest_pipeline_repr(
    pipeline: Pipeline,
    window: tuple[str, Iterable[tuple[str, Any]]],
    upstream_partitions: int,
    forwards: Iterable[PlannedRekey],
) -> str:
    """Return the digest of a pipeline. ``window`` is the name of its window's class, and the values of that."""
    kind, sizes = window
    values = {name: getattr(pipeline, name) for name in _PIPELINE_FIELDS}
    window_repr = _format_repr(kind, dict(sorted(sizes, key=lambda item: item[0] != "size_ms")))
    values |= {"window": window_repr, "table": _NO_TABLE, "upstream": ()}
    rekeys = tuple(_format_rekey(rekey) for rekey in forwards if rekey.selection is None)
    return digest_text(
        repr((_format_repr("Pipeline", values), upstream_partitions, rekeys, *_digest_functions(pipeline)))
    )


def digest_rekey_repr(rekey: Rekey) -> str:
    """Return the digest of a rekeyed topic."""
    return digest_text(repr(_format_rekey(rekey)))


def digest_rule_repr(rule: AlertRule) -> str:
    """Return the digest of an alert rule."""
    return digest_text(repr(_format_repr("AlertRule", {name: getattr(rule, name) for name in _RULE_FIELDS})))


def _format_repr(kind: str, values: Mapping[str, Any]) -> _Verbatim:
    return _Verbatim(f"{kind}({', '.join(f'{name}={value!r}' for name, value in values.items())})")


def _format_rekey(rekey: Rekey) -> _Verbatim:
    return _format_repr("Rekey", {name: getattr(rekey, name) for name in _REKEY_FIELDS})


def _digest_functions(pipeline: Pipeline) -> tuple[str, ...]:
    if pipeline.where is None and not pipeline.computed:
        return ()
    where = pipeline.where and _describe_function(pipeline.where)
    computed = [(c.name, c.type, _describe_function(c.function)) for c in pipeline.computed]
    return (digest_text(ascii((where, computed))),)


@lru_cache(maxsize=1024)
def _describe_function(function: Any) -> Any:
    """Describe a function once per process: it may change the values that it uses, such as a cache."""
    return NamingFunctionDescriber().describe(function)
