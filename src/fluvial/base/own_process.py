"""Tells the `fluvial` command from a program that uses the library, and that may have replaced parts of its code."""

#: When the command began to load its modules, in epoch nanoseconds; None in any other program.
started_ns: int | None = None
