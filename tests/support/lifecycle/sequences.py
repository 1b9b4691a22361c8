"""Generates sequences that together have every ordered pair of operations, and shrinks those that fail."""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import cycle, pairwise

from support.lifecycle.operations import LOSSES, OPERATIONS, VARIANTS
from support.lifecycle.sites import Kill
from support.lifecycle.steps import Step, StepSequence

PAIRS_PER_SEQUENCE = 9
KILLED_SHARE = 0.35
OVERLAPPED_SHARE = 0.15
BEGINNINGS = (
    ("files",),
    ("routed", "identity", "files"),
    ("routed",),
    ("identity", "files", "faults"),
    ("routed", "files"),
    ("identity",),
    ("routed", "files", "faults"),
)
# After them, the backup and Kafka together have everything.
STORAGE_LOSSES = tuple(lost for lost in LOSSES if "storage" in lost and "kafka" not in lost)
MISTAKES = (
    Step("edit_table", "check"),
    Step("delete_events", ""),
    Step("import_rows", "2062"),
    Step("delete_rows", ""),
)
# Their effect does not depend on whether they come before or after another operation.
OVERLAPPING = ("backup", "erase")
# Nothing can overlap them while the services are down.
FAILURES = ("outage", "lose")
WITH_FEW_FAILPOINTS = ("backup", "erase", "delete_events", "delete_rows", "import_rows", "redrive")


def generate_sequences(seed: int) -> list[StepSequence]:
    """Return the pieces of a tour, and then for each operation an undo and two restores that return to before it.

    The first two pieces have all operations. The second restore also has to repeat an edit, in other tasks.
    """
    rng = random.Random(f"sequences {seed}")
    drawer = _StepDrawer(rng)
    tour = _draw_tour(list(OPERATIONS), rng)
    starts = range(0, len(tour) - 1, PAIRS_PER_SEQUENCE)
    pieces = [[drawer.draw(name) for name in tour[start : start + PAIRS_PER_SEQUENCE + 1]] for start in starts]
    undos = [
        [mistake, drawer.draw(name), drawer.disturb(Step("undo", "first"))]
        for name, mistake in zip(OPERATIONS, cycle(MISTAKES))
    ]
    restores = [
        [drawer.draw(name), drawer.disturb(Step("lose", lost))] for name, lost in zip(OPERATIONS, cycle(STORAGE_LOSSES))
    ]
    restores += [
        [drawer.draw(name), drawer.draw("edit_view"), Step(resize, ""), drawer.disturb(Step("lose", "storage"))]
        for name, resize in zip(OPERATIONS, cycle(("resize_down", "resize_down", "resize_up")))
    ]
    # Without files, a restore would not need the backup.
    with_files = [traits for traits in BEGINNINGS if "files" in traits]
    return [
        StepSequence(traits, tuple(steps))
        for steps, traits in (*zip(pieces + undos, cycle(BEGINNINGS)), *zip(restores, cycle(with_files)))
    ]


def generate_tour(seed: int) -> tuple[Step, ...]:
    """Return one long sequence with every ordered pair of operations. It begins with each operation once."""
    rng = random.Random(f"tour {seed}")
    drawer = _StepDrawer(rng)
    return tuple(map(drawer.draw, _draw_tour(list(OPERATIONS), rng)))


def _draw_tour(names: Sequence[str], rng: random.Random) -> list[str]:
    """Return an Euler tour of the complete directed graph with loops, by Hierholzer's algorithm. It begins with all names."""
    first_round = rng.sample(names, len(names))
    unused_successors = {name: rng.sample(names, len(names)) for name in names}
    for name, successor in pairwise([*first_round, first_round[0]]):
        unused_successors[name].remove(successor)
    path = [first_round[0]]
    reversed_tour = []
    while path:
        if successors := unused_successors[path[-1]]:
            path.append(successors.pop())
        else:
            reversed_tour.append(path.pop())
    return [*first_round, *reversed(reversed_tour)]


class _StepDrawer:
    """Takes the variants of each operation in turn."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._variants = {
            name: cycle(rng.sample(VARIANTS[operation], len(VARIANTS[operation])))
            for name, operation in OPERATIONS.items()
        }

    def draw(self, name: str) -> Step:
        return self.disturb(Step(name, next(self._variants[name])))

    def disturb(self, step: Step) -> Step:
        rng = self._rng
        if rng.random() < KILLED_SHARE:
            is_timed = step.name in WITH_FEW_FAILPOINTS or rng.random() < 0.3
            longest_seconds = 2 if step.name in WITH_FEW_FAILPOINTS else 12
            kill = Kill(seconds=round(rng.uniform(0.1, longest_seconds), 1)) if is_timed else Kill(rng.randint(1, 16))
            step = replace(step, kill=kill)
        if rng.random() < OVERLAPPED_SHARE and step.name not in FAILURES:
            step = replace(step, overlapping=rng.choice(OVERLAPPING))
        return step


def shrink(sequence: StepSequence, fails: Callable[[StepSequence], bool]) -> StepSequence:
    """Return a sequence that still fails at its last step, but not without any one step, trait, kill or overlap."""
    while smaller := next(filter(fails, _list_smaller(sequence)), None):
        sequence = smaller
    return sequence


def _list_smaller(sequence: StepSequence) -> Iterator[StepSequence]:
    """The shortest come first, because most failures need only the last steps."""
    steps = sequence.steps
    for length in range(1, min(len(steps) - 1, 4)):
        yield replace(sequence, steps=steps[-length:])
    for position in range(len(steps) - 1):
        yield replace(sequence, steps=steps[:position] + steps[position + 1 :])
    for trait in sequence.traits:
        yield replace(sequence, traits=tuple(other for other in sequence.traits if other != trait))
    for position, step in enumerate(steps):
        for simpler in (replace(step, kill=None), replace(step, overlapping="")):
            if simpler != step:
                yield replace(sequence, steps=(*steps[:position], simpler, *steps[position + 1 :]))
