"""Values that a declaration has left out.

They work like any other value, but the planner may replace them by what fits the pipeline's source. Their type says so,
which `dataclasses.replace` preserves.
"""

# The metadata of fields that are not part of a fingerprint.
NO_EFFECT_ON_STATE = {"fingerprint": False}


class DefaultInt(int):
    """A number that was not declared."""

    __slots__ = ()


class DefaultStr(str):
    """A text that was not declared."""

    __slots__ = ()


class DefaultTuple(tuple[str, ...]):
    """Names that were not declared."""

    __slots__ = ()


class _DefaultTrue(DefaultInt):
    """``bool`` has no subclasses, but this number equals True and prints like it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "True"


DEFAULT_TRUE = _DefaultTrue(1)


def is_default(value: object) -> bool:
    """Return whether a value was left out of its declaration."""
    return isinstance(value, DefaultInt | DefaultStr | DefaultTuple)
