"""The time, key, identity and first view for rows of many shapes. Files and topics must agree."""

import random
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import accumulate

import pytest

from fluvial.producers.inference.measures import Measure, MeasureKind
from support.first_views import Inferred, Record, infer_as_file, infer_as_topic

LEVEL, AMOUNT = MeasureKind.LEVEL, MeasureKind.AMOUNT
CUMULATIVE, UNCLEAR = MeasureKind.CUMULATIVE, MeasureKind.UNCLEAR
START = datetime(2026, 3, 2, tzinfo=UTC)
START_MS = int(START.timestamp() * 1_000)
MINUTE, HOUR, DAY = 60, 3_600, 86_400
NO_IDENTITY = "there is no identity"
Infer = Callable[[list[Record]], Inferred]


@pytest.fixture(params=[infer_as_file, infer_as_topic])
def infer(request, tmp_path) -> Infer:
    return partial(request.param, tmp_path)


def at(seconds: float) -> str:
    return (START + timedelta(seconds=seconds)).isoformat()


def list_random_seconds(count: int, span: int) -> list[int]:
    """Return different times that follow no schedule."""
    return sorted(random.Random(1).sample(range(span), count))


def wobble(number: int) -> float:
    return 20.5 + number * 7 % 11


def list_readings(step: int, count: int = 120) -> list[Record]:
    return [{"sensor": f"s{n % 2}", "time": at(n // 2 * step), "temperature": wobble(n)} for n in range(count)]


def list_trips() -> list[Record]:
    return [
        {
            "trip_id": f"t{n}",
            "bike_id": 5_000 + n,
            "ended": START_MS + 1_000 * (second + 600),
            "started": START_MS + 1_000 * second,
            "start_station": f"s{n % 3}",
            "duration": 300 + n * 37 % 500,
        }
        for n, second in enumerate(list_random_seconds(400, DAY))
    ]


@pytest.mark.parametrize(
    ("names", "measure"),
    [
        ("battery_ok rssi temperature_C humidity", Measure("temperature_C", LEVEL)),
        ("batteryVoltage txpower turbidity", Measure("turbidity", LEVEL)),
        ("Reactive_Power_kVarh Usage_kWh", Measure("Usage_kWh", AMOUNT)),
        ("Quantity Discount Sales Profit", Measure("Sales", AMOUNT)),
        ("unit_price quantity", Measure("quantity", AMOUNT, "unit_price")),
        ("unit_price quantity total_price", Measure("total_price", AMOUNT)),
        ("latitude longitude zip_code price", Measure("price", LEVEL)),
        ("price_per_kwh", Measure("price_per_kwh", LEVEL)),
        ("cpu_usage", Measure("cpu_usage", LEVEL)),
        ("status bytes_sent", Measure("bytes_sent", AMOUNT)),
        ("rain_mm", Measure("rain_mm", AMOUNT)),
        ("battery", Measure("battery", LEVEL)),
    ],
)
def test_main_measure_is_known_by_its_name(infer: Infer, names: str, measure: Measure) -> None:
    records = [{"time": at(n * HOUR)} | dict.fromkeys(names.split(), int(wobble(n))) for n in range(30)]
    assert infer(records).view.measure == measure


def test_flags_sequences_and_constants_are_not_the_measure(infer: Infer) -> None:
    records = [{"time": at(n), "open": n % 2, "n": n + 7, "firm": 3, "ntu": int(wobble(n))} for n in range(30)]
    assert infer(records).view.measure == Measure("ntu", LEVEL)


@pytest.mark.parametrize(
    ("name", "kind"),
    [("sales", AMOUNT), ("kwh", CUMULATIVE), ("total", CUMULATIVE), ("stand", CUMULATIVE), ("temperature", LEVEL)],
)
def test_values_that_rise_in_each_series_are_those_of_a_meter(infer: Infer, name: str, kind: MeasureKind) -> None:
    totals = list(accumulate(map(wobble, range(60))))
    records = [{"meter": f"m{n % 2}", "time": at(n // 2 * HOUR), name: totals[n] + n % 2 * 9_000} for n in range(60)]
    assert infer(records[::-1]).view.measure == Measure(name, kind)


@pytest.mark.parametrize("name", ["odometer", "energy_kwh"])
def test_possible_meter_without_steps_is_neither_summed_nor_averaged(infer: Infer, name: str) -> None:
    inferred = infer([{"device": f"d{n}", "time": at(n), name: wobble(n)} for n in range(9)])
    assert inferred.view.measure == Measure(name, UNCLEAR)
    assert "neither summed nor averaged" in inferred.notes


def test_metrics_in_one_column_are_kept_apart(infer: Infer) -> None:
    records = [
        {"device": device, "metric": metric, "time": at(n * MINUTE), "value": value}
        for n in range(30)
        for device in "ab"
        for metric, value in (("power", wobble(n)), ("energy", 2.5 * n))
    ]
    inferred = infer(records)
    assert (inferred.view.groups, inferred.view.measure) == (("device", "metric"), Measure("value", UNCLEAR))
    assert inferred.table.identity == ("device", "metric", "time")


def test_currencies_are_not_added_up(infer: Infer) -> None:
    seconds = list_random_seconds(60, DAY)
    records = [
        {"time": at(seconds[n]), "shop": "ab"[n % 2], "currency": ("EUR", "USD", "CHF")[n % 3], "amount": wobble(n)}
        for n in range(60)
    ]
    assert infer(records).view.groups == ("shop", "currency")


def test_channels_of_one_logger_are_series_of_their_own(infer: Infer) -> None:
    records = [{"logger": "a", "channel": n % 2, "time": at(n // 2 * MINUTE), "volts": wobble(n)} for n in range(60)]
    assert infer(records).table.identity == ("logger", "channel", "time")


def test_same_id_of_another_model_is_another_device(infer: Infer) -> None:
    seconds = list_random_seconds(60, DAY)
    records = [{"time": at(seconds[n]), "model": "ab"[n % 2], "id": 12, "temperature": wobble(n)} for n in range(60)]
    inferred = infer(records)
    assert (inferred.view.groups, inferred.table.identity) == (("id", "model"), ("id", "model", "time"))


def test_running_totals_are_recognised_in_each_state(infer: Infer) -> None:
    records = [{"date": at(n // 2 * DAY)[:10], "state": "ab"[n % 2], "cases": n * n * (1 + n % 2)} for n in range(60)]
    view = infer(records).view
    assert (view.groups, view.measure) == (("state",), Measure("cases", CUMULATIVE))


def test_source_with_an_unknown_name_shows_in_its_schedule(infer: Infer) -> None:
    records = [{"turbine": f"t{n % 150}", "time": at(n // 150 * HOUR), "output": wobble(n)} for n in range(600)]
    inferred = infer(records)
    assert (inferred.table.key, inferred.view.groups) == ("turbine", ("turbine",))


def test_states_of_one_series_are_no_groups(infer: Infer) -> None:
    records = [
        {"time": at(n * HOUR), "kwh": wobble(n), "WeekStatus": ("Weekday", "Weekend")[n > 47], "load": "ab"[n // 8 % 2]}
        for n in range(96)
    ]
    inferred = infer(records)
    assert (inferred.table.key, inferred.view.groups, inferred.view.grain) == (None, (), "day")
    assert inferred.table.identity == ("time",)


def test_orders_are_grouped_by_a_place_and_not_by_ids_flags_or_days(infer: Infer) -> None:
    records = [
        {
            "invoice_no": n // 3,
            "time": at(second),
            "gift": ("yes", "no")[n % 2],
            "when": ("Mon", "Tue")[n % 2],
            "ship_mode": "ab"[n % 2],
            "region": "nsw"[n % 3],
            "amount": wobble(n),
        }
        for n, second in enumerate(list_random_seconds(90, DAY))
    ]
    assert infer(records).view.groups == ("region",)


@pytest.mark.parametrize(
    ("step", "grain"), [(5 * MINUTE, "hour"), (15 * MINUTE, "day"), (HOUR, "day"), (DAY, "week"), (7 * DAY, "year")]
)
def test_grain_is_the_finest_that_aggregates(infer: Infer, step: int, grain: str) -> None:
    assert infer(list_readings(-step)).view.grain == grain


def test_only_a_file_is_known_to_span_minutes(tmp_path) -> None:
    readings = list_readings(5)
    assert [infer(tmp_path, readings).view.grain for infer in (infer_as_file, infer_as_topic)] == ["minute", "hour"]


def test_only_a_file_shows_that_devices_do_not_recur(tmp_path) -> None:
    records = [{"serial": f"p{n}", "time": at(n * n), "voltage": wobble(n)} for n in range(40)]
    assert [infer(tmp_path, records).view.groups for infer in (infer_as_file, infer_as_topic)] == [(), ("serial",)]


def test_dates_have_no_hours(infer: Infer) -> None:
    records = [{"date": at(n // 20 * DAY)[:10], "amount": wobble(n)} for n in range(60)]
    assert infer(records).view.grain == "day"


@pytest.mark.parametrize(("id_name", "identity"), [("Row ID", ()), ("order_id", ("order_id", "Order_Date"))])
def test_dated_rows_with_an_id_are_summed_by_date(tmp_path, id_name, identity) -> None:
    records = [{id_name: n, "Order Date": at(n % 5 * DAY)[:10], "Sales": wobble(n)} for n in range(60)]
    inferred = infer_as_file(tmp_path, records)
    assert not inferred.table.primary_key
    assert (inferred.table.identity, inferred.view.time, inferred.view.grain) == (identity, "Order_Date", "day")


def test_birthdays_are_no_time_of_a_view(tmp_path) -> None:
    records = [{"id": n, "birth_date": f"19{n + 50}-03-01", "city": "ab"[n % 2]} for n in range(30)]
    view = infer_as_file(tmp_path, records).view
    assert (view.time, view.groups) == (None, ("city",))


def test_trips_have_their_start_as_time_and_their_id_as_identity(infer: Infer) -> None:
    inferred = infer(list_trips())
    assert (inferred.table.time, inferred.table.identity) == ("started", ("start_station", "trip_id", "started"))
    assert (inferred.view.groups, inferred.view.measure) == (("start_station",), Measure("duration", LEVEL))
    assert "same trip_id and started count once" in inferred.notes


@pytest.mark.parametrize(
    ("name", "first", "is_time"),
    [
        ("wann", START_MS, True),
        ("wann", START_MS * 1_000, True),
        ("started", START_MS // 1_000, True),
        ("caller", START_MS // 1_000, False),
        ("reply_to", START_MS * 1_000_000, False),
        ("bytes", START_MS, False),
        ("order_id", START_MS, False),
        ("uptime", START_MS // 1_000, False),
        ("barcode", 4_006_381_333_931, False),
    ],
)
def test_epoch_numbers_are_told_from_other_large_numbers(infer: Infer, name: str, first: int, is_time: bool) -> None:
    assert (infer([{name: first + n, "x": 1.5} for n in range(3)]).table.time == name) == is_time


def test_exact_repeats_are_dropped_with_a_note(infer: Infer) -> None:
    readings = list_readings(MINUTE)
    inferred = infer([*readings, *readings[:3]])
    assert inferred.table.identity == ("sensor", "time")
    assert "exact repeats: 3 of the rows" in inferred.notes


def test_one_different_reading_at_the_same_time_rules_the_identity_out(infer: Infer) -> None:
    readings = list_readings(MINUTE)
    inferred = infer([*readings, readings[0] | {"temperature": -1}])
    assert inferred.table.identity == ()
    assert "1 of the rows have the sensor and time of a different row" in inferred.notes


def test_rows_that_differ_only_in_a_list_are_no_repeats(infer: Infer) -> None:
    readings = [reading | {"heard_by": ["a"]} for reading in list_readings(MINUTE)]
    assert infer([*readings, readings[0] | {"heard_by": ["b"]}]).table.identity == ()


@pytest.mark.parametrize("name", ["bike_id", "customer_id", "row_id", "id", "store", "start_station"])
def test_being_unique_by_chance_makes_no_identity(infer: Infer, name: str) -> None:
    seconds = list_random_seconds(50, DAY)
    inferred = infer([{name: n, "time": at(seconds[n]), "amount": wobble(n)} for n in range(50)])
    assert inferred.table.identity == ()
    assert NO_IDENTITY in inferred.notes


@pytest.mark.parametrize("labels", [{"turbine": "t1"}, {"sensor": "s1", "metric": "temperature"}])
def test_identity_and_groups_tell_the_next_file_apart(infer: Infer, labels: Record) -> None:
    records = [labels | {"time": at(n * HOUR), "value": wobble(n)} for n in range(30)]
    inferred = infer(records)
    assert (inferred.table.identity, inferred.view.groups) == ((*labels, "time"), tuple(labels))


def test_few_rows_make_no_identity(infer: Infer) -> None:
    inferred = infer(list_readings(MINUTE, 10))
    assert inferred.table.identity == ()
    assert NO_IDENTITY in inferred.notes


@pytest.mark.parametrize(("name", "identity"), [("event_id", ("event_id",)), ("order_id", ())])
def test_kafkas_timestamp_is_no_part_of_an_identity(tmp_path, name, identity) -> None:
    records = [{name: f"e{n}", "amount": wobble(n)} for n in range(30)]
    assert infer_as_topic(tmp_path, records).table.identity == identity


COUNTS = "comms_num comment_num likes_number user_no num_stations n_device count_per_room floor_area temp_sensor covid"


@pytest.mark.parametrize("name", COUNTS.split())
def test_counts_and_measures_are_no_keys_or_groups(infer: Infer, name: str) -> None:
    seconds = list_random_seconds(120, 30 * DAY)
    inferred = infer([{"time": at(second), "score": wobble(n), name: n * n % 5} for n, second in enumerate(seconds)])
    assert (inferred.table.key, inferred.table.identity, inferred.view.groups) == (None, (), ())


@pytest.mark.parametrize("name", ["room_no", "sensor_num", "customer_number", "temp_sensor_id", "area_code"])
def test_numbered_things_are_groups(infer: Infer, name: str) -> None:
    seconds = list_random_seconds(120, 30 * DAY)
    records = [{"time": at(second), "score": wobble(n), name: 1 + n % 5} for n, second in enumerate(seconds)]
    assert infer(records).view.groups == (name,)
