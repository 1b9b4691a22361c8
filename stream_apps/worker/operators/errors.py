"""The error of an operator after which a worker can go on without that operator's owner."""

from fluvial.errors import PipelineError


class FunctionError(PipelineError):
    """A function of a ``pipeline`` has failed at some events."""

    def __init__(self, message: str, *, hint: str = "", pipeline: str = "") -> None:
        super().__init__(message, hint=hint)
        self.pipeline = pipeline
