"""Operations work in any order; see `support.lifecycle`.

``pytest tests/simulation/test_lifecycle.py -k given --steps "backup resize_down lose:storage"`` runs any sequence.
"""

from itertools import pairwise, product

import pytest

from support.lifecycle.operations import OPERATIONS, VARIANTS
from support.lifecycle.running import SequenceRun
from support.lifecycle.sequences import STORAGE_LOSSES, generate_sequences, shrink
from support.lifecycle.simulated_site import simulate
from support.lifecycle.steps import parse_sequence
from support.seeds import mark_as_trials

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 1_000
# In the notation of `support.lifecycle.steps`. Each begins after an expiry and a backup.
GIVEN_STEPS = [
    "routed redrive:early",
    *mark_as_trials(
        "edit_table:check undo redrive",
        "redrive!1 undo undo redrive",
        "routed edit_table:check undo redrive:early rebuild:orders",
        "files erase delete_events resize_up lose:storage",
        "files routed identity delete_events rebuild:orders rename:table lose:storage",
        "files routed delete_events undo erase resize_down lose:storage",
        "routed delete_events resize_up delete_events undo:first",
        "import_rows delete_rows undo:first undo:first rebuild:customers",
        "routed import_rows resize_up delete_rows undo undo:first lose:storage",
        "outage:stop rebuild:views edit_view:join",  # an accepted gap needs no further consent
    ),
]


def test_given_steps_keep_the_views_equal_to_sql(steps, seed):
    failure, log = simulate(SequenceRun(parse_sequence(steps), seed))

    print(*log, sep="\n")
    assert failure is None, failure


def test_generated_sequences_have_all_pairs_and_variants(seed):
    step_lists = [sequence.steps for sequence in generate_sequences(seed)]

    pairs = {(first.name, second.name) for steps in step_lists for first, second in pairwise(steps)}
    assert pairs == set(product(OPERATIONS, repeat=2))
    variants = {(step.name, step.variant) for steps in step_lists for step in steps}
    assert variants == {(name, variant) for name, operation in OPERATIONS.items() for variant in VARIANTS[operation]}
    # The backup of the beginning is older than these.
    assert {first.name for first, second, *_ in step_lists if second.variant in STORAGE_LOSSES} == set(OPERATIONS)
    assert {step.name for steps in step_lists[:2] for step in steps} == set(OPERATIONS)


def test_failure_shrinks_to_what_causes_it():
    def fails(sequence):
        return any(step.name == "erase" and step.kill for step in sequence.steps)

    sequence = parse_sequence("routed rename erase!2&backup backup resize_up!1.5s undo lose:kafka")

    assert str(shrink(sequence, fails)) == "erase!2 lose:kafka"
