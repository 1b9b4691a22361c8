"""Classify failures of Cassandra as temporary or permanent."""

import pytest
from cassandra import (
    InvalidRequest,
    OperationTimedOut,
    Unauthorized,
    Unavailable,
    WriteFailure,
    WriteTimeout,
    WriteType,
)
from cassandra.cluster import NoHostAvailable
from cassandra.connection import ConnectionException, ConnectionShutdown
from cassandra.protocol import IsBootstrappingErrorMessage, OverloadedErrorMessage, ServerError, SyntaxException

from fluvial.sinks.flow_control import FailureAction, action_for, correction_for, describe_failure


def message(kind: type, text: str) -> BaseException:
    return kind(0, text, None)  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Unavailable("x"), FailureAction.RETRY),
        (WriteFailure("x"), FailureAction.RETRY),
        (ConnectionException("x"), FailureAction.RETRY),
        (ConnectionShutdown("x"), FailureAction.RETRY),
        (ConnectionResetError(), FailureAction.RETRY),
        (message(ServerError, "x"), FailureAction.RETRY),
        (message(IsBootstrappingErrorMessage, "x"), FailureAction.RETRY),
        (NoHostAvailable("x", {"h": ConnectionException("down")}), FailureAction.RETRY),
        (NoHostAvailable("x", {}), FailureAction.RETRY),
        (WriteTimeout("x", write_type=WriteType.UNLOGGED_BATCH), FailureAction.OVERLOADED),
        (OperationTimedOut(), FailureAction.OVERLOADED),
        (message(OverloadedErrorMessage, "x"), FailureAction.OVERLOADED),
        (InvalidRequest("x"), FailureAction.INVALID),
        (
            InvalidRequest("Request … exceeds maximum supported expiration date of 2038-01-19T03:14:06+00:00."),
            FailureAction.REFUSED,
        ),
        (Unauthorized("x"), FailureAction.REFUSED),
        (message(SyntaxException, "x"), FailureAction.REFUSED),
        (TypeError("x"), FailureAction.REFUSED),
    ],
)
def test_failure_is_classified(error: BaseException, expected: FailureAction) -> None:
    assert action_for(error) is expected


@pytest.mark.parametrize(
    ("text", "correction"),
    [
        (
            "Cannot provide a timestamp more than 3 days into the future. If this was not intended, make sure",
            "restrict_future_timestamp: false",
        ),
        (
            "Guardrail user_timestamps violated: User provided timestamps (USING TIMESTAMP) is not allowed",
            "user_timestamps",
        ),
        (
            "Guardrail minimum_timestamp violated: The modification to table t has a timestamp 7 before",
            "minimum_timestamp",
        ),
        (
            "Guardrail write_consistency_levels violated: Provided values [ONE] are not allowed for write consistency levels",
            "cassandra.write_consistency",
        ),
        ("Provided value ONE is not allowed for Write Consistency Level", "cassandra.write_consistency"),
        ("Guardrail of_a_later_release violated: …", "of_a_later_release"),
    ],
)
def test_guardrail_that_concerns_all_rows_stops_the_sink(text: str, correction: str) -> None:
    assert action_for(InvalidRequest(text)) is FailureAction.REFUSED
    assert correction in correction_for(InvalidRequest(text))


@pytest.mark.parametrize(
    "name", ["column_value_size", "collection_size", "items_per_collection", "sai_string_term_size"]
)
def test_guardrail_that_concerns_one_row_rejects_it(name: str) -> None:
    assert action_for(InvalidRequest(f"Guardrail {name} violated: …")) is FailureAction.INVALID


def test_wrapped_programming_error_is_not_retried() -> None:
    hosts = {"a": ConnectionException("down"), "b": TypeError("a bug")}
    assert action_for(NoHostAvailable("x", hosts)) is FailureAction.REFUSED


def test_description_is_one_line() -> None:
    assert describe_failure(InvalidRequest("first\n  second")) == "InvalidRequest: first second"


@pytest.mark.parametrize(
    "text", ["keyspace shop does not exist", "table days does not exist", "unconfigured table days"]
)
def test_lost_table_names_the_command_that_restores_it(text: str) -> None:
    assert "`fluvial apply`" in correction_for(InvalidRequest(text))
