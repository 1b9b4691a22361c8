"""Operations work in any order; see `support.lifecycle`.

``pytest tests/simulation/test_lifecycle.py -k given --steps "backup resize_down lose:storage"`` runs any sequence.
"""

from dataclasses import replace
from itertools import pairwise, product

import pytest

from support.lifecycle.operations import OPERATIONS, VARIANTS
from support.lifecycle.planted_bugs import PLANTED_BUGS
from support.lifecycle.running import SequenceRun
from support.lifecycle.sequences import STORAGE_LOSSES, generate_sequences, shrink
from support.lifecycle.simulated_site import simulate
from support.lifecycle.steps import parse_sequence
from support.seeds import choose_for_ci, mark_as_trials

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 1_000
# The first two have all operations. The others are an undo after a resize, and a restore after an erasure.
CI_SEQUENCES = (0, 1, 42, 66)
# In the notation of `support.lifecycle.steps`. Each begins after an expiry and a backup.
GIVEN_STEPS = [
    "routed redrive:early",
    "routed files resize_down edit_view:totals lose:storage",  # only the list has the totals of the edited view
    "routed draft:table restart draft:typo restart:worker delete_events lose:cassandra",
    *mark_as_trials(
        "files draft:view restart erase backup draft:removal restart lose:storage!3 restart",
        "draft:empty restart edit_table:column!4 draft:table restart undo",
        "routed files resize_up edit_view:totals lose:storage",
        "files edit_table:check edit_view:totals lose:storage",
        "edit_table:check undo redrive",
        "lose:kafka+cassandra rename:view_reuse undo:first",  # no way back leads to the empty tables on the new Kafka
        "edit_view:join edit_view:join resize_up edit_view:join lose:cassandra",
        "routed edit_table:check edit_view:totals backup lose:storage edit_view:totals",
        "routed rename:table resize_up rename:table undo:first rebuild:orders",
        "edit_table:widen edit_table:widen undo:first rebuild:orders",
        "files rename:table_reuse rename:table rebuild:orders lose:storage",
        "routed files rename:table_reuse undo undo rebuild:orders",
        "import_rows rename:table delete_events undo:first",
        "rename:view_reuse resize_up undo",
        "redrive!1 undo undo redrive",
        "routed edit_table:check undo redrive:early rebuild:orders",
        "files erase delete_events resize_up lose:storage",
        "files routed identity delete_events rebuild:orders rename:table lose:storage",
        "files routed delete_events undo erase resize_down lose:storage",
        "routed delete_events resize_up delete_events undo:first",
        "files identity import_rows:replace rebuild:orders undo:first lose:storage",
        "files routed identity import_rows:replace resize_up import_rows:replace undo lose:storage rebuild:orders",
        "identity import_rows:replace delete_events rename:table resize_up undo:first",
        "import_rows delete_rows undo:first undo:first rebuild:customers",
        "routed import_rows resize_up delete_rows undo undo:first lose:storage",
        "routed outage:stop rebuild:views redrive",  # an accepted gap needs no further consent
        "files outage:stop backup rename:table undo lose:kafka",  # nor after the record of that consent is lost
        "routed files delete_events erase:keep resize_up undo:first",
        "files import_rows erase:keep!1.0s erase:keep outage:stop undo:first",
        "files lose:kafka delete_rows rebuild:customers erase:keep undo:first",  # Kafka was lost, but not set back
        "files routed erase:keep backup erase:keep backup lose:storage",
    ),
]


def test_given_steps_keep_the_views_equal_to_sql(steps, seed):
    failure, log = simulate(SequenceRun(parse_sequence(steps), seed))

    print(*log, sep="\n")
    assert failure is None, failure


@pytest.mark.parametrize("number", choose_for_ci(range(len(generate_sequences(0))), *CI_SEQUENCES))
def test_generated_sequence_keeps_the_views_equal_to_sql(number, seed):
    run = SequenceRun(generate_sequences(seed)[number], seed)

    failure, _ = simulate(run)

    assert failure is None, explain_failure(run)


@pytest.mark.trial
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_detected(bug, monkeypatch):
    plant, sequence, symptom = PLANTED_BUGS[bug]
    plant(monkeypatch)

    failure, _ = simulate(SequenceRun(parse_sequence(sequence), FIXED_SEEDS[0]))

    assert symptom in failure


def explain_failure(run):
    """Print the log of the shortest sequence that still fails, and return the command that repeats it."""
    results = {}

    def fails(sequence):
        attempt = SequenceRun(sequence, run.seed)
        results[sequence] = failure, _ = simulate(attempt)
        return failure is not None and attempt.begun_steps == len(sequence.steps)

    shortest = shrink(replace(run.sequence, steps=run.sequence.steps[: run.begun_steps]), fails)
    failure, log = results.get(shortest) or simulate(run)
    print(*log, sep="\n")
    command = f"pytest tests/simulation/test_lifecycle.py -k given --steps '{shortest}' --seed {run.seed}"
    return f"{run.sequence}\nfails, and so does\n{command}\n{failure}"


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

    assert str(shrink(sequence, fails)) == "erase:all!2 lose:kafka"
