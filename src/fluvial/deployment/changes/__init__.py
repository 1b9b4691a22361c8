"""Change a deployment: compare the declarations with what is deployed, and plan the rebuilds.

A rebuild gives a view or table a higher generation. Workers then replace its state, while the others continue.
`fluvial.operations.apply.run` carries a plan out.
"""

from fluvial.errors import FluvialError


class ChangeError(FluvialError):
    """A change of the deployment cannot be planned or applied, or a service does not match the deployment."""


class UnfinishedError(ChangeError):
    """The changes are recorded, but something has to happen before `fluvial apply` can finish them."""


class HarmlessLoss(str):
    """A loss in a plan that destroys no data, such as rows that readers miss for a while. It needs no snapshot."""

    __slots__ = ()
