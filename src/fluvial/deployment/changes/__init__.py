"""Change a deployment: compare the declarations with what is deployed, and plan the rebuilds.

A rebuild gives a view or table a higher generation. Workers then replace its state, while the others continue.
`fluvial.operations.apply` carries the plan out.
"""

from fluvial.errors import FluvialError


class ChangeError(FluvialError):
    """A change of the deployment cannot be planned or applied, or a service does not match the deployment."""


class UnfinishedError(ChangeError):
    """The changes are recorded, but something has to happen before `fluvial apply` can finish them."""


class HarmlessLoss(str):
    """A line of a plan about a loss that destroys no data, such as rows that readers miss briefly. It needs no snapshot."""

    __slots__ = ()
