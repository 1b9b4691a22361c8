"""Checks of the arguments of declarations, so that a mistake is a `PipelineError` that names it."""

import inspect
from abc import ABCMeta
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any

from fluvial.errors import PipelineError

# Longer lists of arguments are easier to read in the reference.
_MOST_LISTED = 10


class CheckedArguments(ABCMeta):
    """The metaclass of declarations: it reports unknown, missing and surplus arguments.

    A decorator would miss the aggregates of users, whose constructors ``dataclass`` writes. In ``_argument_hints``, a class can
    say what to do instead of using an argument that it does not have.
    """

    def __call__(cls, /, *positional: Any, **named: Any) -> Any:
        """Return a new declaration.

        Raises:
            PipelineError: the arguments do not fit its constructor.
        """
        try:
            return super().__call__(*positional, **named)
        except TypeError:
            _check_call(cls, positional, named)
            raise

    @property
    def __signature__(cls: Any) -> inspect.Signature:
        """The signature of the constructor. Otherwise, ``help`` and editors would show the one of `__call__`."""
        signature = inspect.signature(cls.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


def _check_call(kind: type, positional: tuple[Any, ...], named: Mapping[str, Any]) -> None:
    signature = inspect.signature(kind)
    try:
        signature.bind(*positional, **named)
    except TypeError as error:
        known = list(signature.parameters)
        usage = f"use {kind.__name__}({', '.join(known)})"
        if len(known) > _MOST_LISTED:
            usage = "docs/reference/python.md lists its arguments"
        unknown = next((name for name in named if name not in signature.parameters), None)
        if unknown is None:
            raise PipelineError(f"{kind.__name__}: {error}", hint=usage) from None
        similar = get_close_matches(unknown, known, n=1, cutoff=0.65)
        hint = getattr(kind, "_argument_hints", {}).get(unknown, f"did you mean {similar[0]}?" if similar else usage)
        raise PipelineError(f"{kind.__name__} has no argument {unknown}", hint=hint) from None


def require_type(declared: Any, names: tuple[str, ...], kind: Any, hint: str) -> None:
    """Check that some attributes of a declaration are instances of a class or a union.

    Raises:
        PipelineError: one is not.
    """
    for name in names:
        if not isinstance(getattr(declared, name), kind):
            raise invalid_argument(declared, name, hint)


def invalid_argument(declared: Any, name: str, hint: str) -> PipelineError:
    """Return the error about an attribute of a declaration."""
    value = getattr(declared, name)
    # The text of another declaration would fill the screen.
    shown = f"a {type(value).__name__}" if isinstance(type(value), CheckedArguments) else repr(value)
    return PipelineError(f"{type(declared).__name__}: {name} is {shown}", hint=hint)


def as_tuple_of(items: Any, kind: type, what: str) -> tuple[Any, ...]:
    """Return one declaration or several as a tuple."""
    declared = tuple(items) if isinstance(items, list | tuple) else (items,)
    for item in declared:
        if not isinstance(item, kind):
            raise PipelineError(f"{what} contains a {type(item).__name__}", hint=f"use only {kind.__name__} there")
    return declared
