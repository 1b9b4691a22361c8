"""Public data sets that the repository may not contain, and generated files with the same layout and faults.

Tests use the generated files, unless FLUVIAL_TEST_DATA names a folder with the real ones (see tests/data/README.md). So a
test must compute what it expects from the file.
"""

import atexit
import csv
import gzip
import json
import math
import os
import random
import shutil
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import TextIO

SAMPLES = Path(__file__).parents[1] / "data" / "real"
MICROCLIMATE_MEASURES = (
    "ambient_temperature",
    "relative_humidity",
    "barometric_pressure",
    "wind_speed",
    "pm2.5",
    "pm10",
)


def real_file(name: str) -> Path | None:
    """Return a file of FLUVIAL_TEST_DATA by its relative path, None if the variable is not set."""
    folder = os.environ.get("FLUVIAL_TEST_DATA")
    if not folder:
        return None
    path = Path(folder, name).resolve()
    assert path.is_file(), f"FLUVIAL_TEST_DATA={folder} lacks {name}"
    return path


def real_or_generated(name: str, generate: Callable[[TextIO], None]) -> Path:
    """Return the real file, or a temporary one with the text that ``generate`` writes, compressed if it ends in ``.gz``."""
    return real_file(name) or _generated_file(name, generate)


@cache
def _generated_file(name: str, generate: Callable[[TextIO], None]) -> Path:
    folder = Path(tempfile.mkdtemp(prefix="fluvial-test-data-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    path = folder / Path(name).name
    with (gzip.open if path.suffix == ".gz" else open)(path, "wt", encoding="utf-8", newline="") as file:
        generate(file)
    return path


def microclimate() -> Path:
    """Return a CSV file of five street sensors with six measures: irregular steps, empty cells and a gap of 121 days."""
    return real_or_generated("melbourne-microclimate/melbweather.csv.gz", _generate_microclimate)


def lorawan_frames() -> Path:
    """Return an NDJSON file of three devices' radio frames: repeated and late frames, and counters that restart."""
    return real_or_generated("campusiot-lorawan/Helium_FTD_0018B20000020.ndjson.gz", _generate_frames)


def wikipedia_edits() -> Path:
    """Return an NDJSON file of one day's Wikipedia edits; by default every tenth."""
    name = "wikipedia-edits-2015/wikiticker-2015-09-12-sampled.json.gz"
    return real_file(name) or SAMPLES / name


def _generate_microclimate(file: TextIO) -> None:
    rng = random.Random(1)
    start = datetime(2019, 12, 31, 13, tzinfo=UTC)
    steps = [start + timedelta(minutes=15 * step, days=121 * (step >= 160)) for step in range(320)]
    rows = []
    for site in range(5):
        for step, time in enumerate(steps):
            if rng.random() < 0.03:
                continue
            daylight = math.sin(step * math.tau / 96)
            means = (18 + 6 * daylight, 60 - 15 * daylight, 1010, 6, 9, 25)
            values = ["" if rng.random() < 0.02 else round(rng.gauss(mean, 1.2), 2) for mean in means]
            if site == 4:  # no particle sensor
                values[4:] = "", ""
            delay = timedelta(seconds=rng.choice((0, 0, 0, 1, 7, 95)))
            place = (f"arc{1045 + site}", f"Street {site}, Town", 145 + site / 1000, -37.8 - site / 1000)
            rows.append((*place, f"{time + delay:%Y-%m-%dT%H:%M:%SZ}", *values))
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(("site", "site_address", "longitude", "latitude", "date_time", *MICROCLIMATE_MEASURES))
    writer.writerows(sorted(rows, key=lambda row: row[4]))


def _generate_frames(file: TextIO) -> None:
    rng = random.Random(2)
    frames = []
    for device in range(3):
        time_ms, counter = 1_630_000_000_000, 0
        for number in range(120):
            time_ms += rng.randrange(10_000, 300_000)
            counter += rng.choice((1, 1, 1, 4))
            if number % 40 == 39:  # switched off for days
                time_ms, counter = time_ms + rng.randrange(2, 30) * 86_400_000, 0
            payload = {"temperature": rng.randrange(15, 35), "batteryVoltage": 4100 - number, "button1Trigger": False}
            if rng.random() < 0.7:
                payload |= {"latitude": rng.gauss(45.2, 0.01), "longitude": rng.gauss(5.7, 0.01)}
            frame = {
                "dev_eui": f"00AA00000000000{device}",
                "fcnt": counter,
                "reported_at": time_ms,
                "decoded": {"payload": payload} if rng.random() < 0.97 else None,
            }
            # Each gateway that receives a frame may report it again, some of them much later.
            for gateway in range(rng.choice((1, 2, 2, 4))):
                delay_ms = rng.randrange(600_000, 2_880_000) if rng.random() < 0.03 else rng.randrange(300, 4_000)
                hotspot = {
                    "name": f"gateway-{gateway}",
                    "rssi": rng.randrange(-125, -80),
                    "snr": rng.randrange(-20, 10),
                }
                frames.append(frame | {"hotspots": [hotspot], "_timestamp": time_ms + delay_ms})
    for frame in sorted(frames, key=lambda frame: frame["_timestamp"]):
        file.write(json.dumps(frame) + "\n")


def water_meters() -> Path:
    """Return a CSV file of twelve cumulative meters, with gaps, steps backwards, and foreign readings in one of them."""
    return real_or_generated("daiad-water-meters/readings.csv.gz", _generate_water_meters)


def _generate_water_meters(file: TextIO) -> None:
    rng = random.Random(1)
    file.write("user key;datetime;meter reading\n")
    for meter in range(12):
        total, time = 200_000 + rng.randrange(50_000), datetime(2016, 3, 1, tzinfo=UTC)
        for number in range(400):
            time += timedelta(seconds=rng.choice([3_600] * 40 + [1_200, 200_000]))
            total += rng.choice([0, 0, 3, 20, 150, -13])
            fault = {(0, 100): 250_000, (0, 102): 250_000, (1, 200): -12_288}.get((meter, number), 0)
            file.write(f"meter-{meter};{time:%d/%m/%Y %H:%M:%S};{total + fault}\n")


def smart_home() -> Path:
    """Return a CSV file of series with irregular steps, some of which report only changes."""
    return real_or_generated("open-smart-home/readings.csv.gz", _generate_smart_home)


def _generate_smart_home(file: TextIO) -> None:
    rng = random.Random(1)
    file.write("series,unix_time,value\n")
    for series, mean_step in (("Kitchen_Brightness", 600), ("Kitchen_Temperature", 900), ("Room_Setpoint", 40_000)):
        time = 1_489_000_000
        while (time := time + 1 + int(rng.expovariate(1 / mean_step))) < 1_490_000_000:
            file.write(f"{series},{time},{rng.uniform(0, 200):.2f}\n")


def invoice_lines() -> Path:
    """Return a CSV file of a shop's invoice lines in British time, across a change of the clocks, with cancellations."""
    return real_or_generated("uci-online-retail/invoice-lines.csv.gz", _generate_invoice_lines)


def _generate_invoice_lines(file: TextIO) -> None:
    rng = random.Random(1)
    file.write("InvoiceNo,StockCode,Description,Quantity,InvoiceDate,UnitPrice,CustomerID,Country\n")
    time = datetime(2011, 3, 20, 8, 30)
    for invoice in range(545_220, 545_620):
        time += timedelta(minutes=rng.randrange(120))
        time += timedelta(hours=time.hour == 1)  # the hour that 27 March lacks
        sign, customer = rng.choice([1] * 9 + [-1]), rng.choice(["", f"{rng.randrange(12_000, 18_000)}.0"])
        country = rng.choice(["United Kingdom"] * 5 + ["EIRE", "France", "Channel Islands"])
        for _ in range(rng.randint(1, 15)):
            item = f'{rng.randrange(20_000, 23_000)},"MUG, 7"" HIGH ",{sign * rng.randint(1, 24)}'
            file.write(f"{'C' * (sign < 0)}{invoice},{item},{time},{rng.randrange(1_500) / 100},{customer},{country}\n")
