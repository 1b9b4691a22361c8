"""The views of ``buildings.sql`` in Flink SQL, with the same rows as long as no event is repeated or late."""

from flink_sql import FlinkQuery

# A mini-batch only saves work if it has several readings of each device.
FLEET_SETTINGS = {
    "table.exec.mini-batch.size": "1000000",
    "table.exec.mini-batch.allow-latency": "20 s",
    "pipeline.auto-watermark-interval": "20 s",
}

_HOUR = "FLOOR(event_time TO HOUR)"
_QUARTER = "TIMESTAMPADD(MINUTE, -MOD(CAST(MINUTE(event_time) AS INT), 15), FLOOR(event_time TO MINUTE))"
# The newest version of each. It also tells Flink that the key is unique.
_DEVICES = """(
    SELECT device, LAST_VALUE(building) AS building, LAST_VALUE(max_celsius) AS max_celsius FROM devices GROUP BY device
) AS newest"""

FLINK_QUERIES = {
    "device_hour": FlinkQuery(
        f"""SELECT device, {_HOUR} AS `hour`, COUNT(*) AS readings, SUM(`power`) AS `power`, MAX(celsius) AS warmest
        FROM readings GROUP BY device, {_HOUR}""",
        key=("device", "hour"),
    ),
    "device_latest": FlinkQuery(
        """SELECT device, CAST(event_time AS TIMESTAMP(3)) AS seen, celsius, state
        FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY device ORDER BY event_time DESC) AS place FROM readings)
        WHERE place = 1""",
        key=("device",),
    ),
    # Flink would store every reading for the join, so it gets the totals of each device, which fluvial's planner adds itself.
    "building_hour": FlinkQuery(
        f"""SELECT building, `hour`, SUM(readings), SUM(total) / SUM(measured)
        FROM (
            SELECT device, {_HOUR} AS `hour`, COUNT(*) AS readings, SUM(celsius) AS total, COUNT(celsius) AS measured
            FROM readings GROUP BY device, {_HOUR}) AS totals
        JOIN {_DEVICES} USING (device) GROUP BY building, `hour`""",
        key=("building", "hour"),
    ),
    "device_day": FlinkQuery(
        """SELECT device, CAST(`hour` AS DATE) AS `day`, SUM(readings) AS readings, SUM(`power`) AS `power`
        FROM device_hour GROUP BY device, CAST(`hour` AS DATE)""",
        key=("device", "day"),
    ),
    "building_day": FlinkQuery(
        f"""SELECT building, `day`, SUM(readings), SUM(`power`)
        FROM device_day JOIN {_DEVICES} USING (device) GROUP BY building, `day`""",
        key=("building", "day"),
    ),
    # The filter tells Flink that this sum only rises, so it keeps ten rows a day. Over device_day, it would sort all devices.
    "top_devices": FlinkQuery(
        """SELECT `day`, place, device, `power`
        FROM (
            SELECT *, ROW_NUMBER() OVER (PARTITION BY `day` ORDER BY `power` DESC, device) AS place
            FROM (
                SELECT device, CAST(event_time AS DATE) AS `day`, SUM(`power`) FILTER (WHERE `power` >= 0) AS `power`
                FROM readings GROUP BY device, CAST(event_time AS DATE)))
        WHERE place <= 10""",
        key=("day", "rank"),
    ),
    # The results have no nulls, and all groups get several readings in the end.
    "device_spread": FlinkQuery(
        f"""SELECT device, {_HOUR} AS `hour`, COALESCE(STDDEV_SAMP(celsius), 0), PERCENTILE(celsius, 0.95)
        FROM readings GROUP BY device, {_HOUR}""",
        key=("device", "hour"),
    ),
    "state_changes": FlinkQuery(
        """SELECT *
        FROM (
            SELECT device, event_time, state, LAG(state) OVER (PARTITION BY device ORDER BY event_time) AS state_before
            FROM readings)
        WHERE state <> state_before""",
        has_windows=True,
    ),
    # Without the GROUP BY, Flink keeps the row of a device that has cooled down.
    "too_warm": FlinkQuery(
        f"""SELECT newest.device, MAX(building), MAX(celsius)
        FROM device_latest JOIN {_DEVICES} ON newest.device = device_latest.device
        WHERE celsius > max_celsius GROUP BY newest.device""",
        key=("device",),
    ),
    "states": FlinkQuery("SELECT state, COUNT(*) FROM device_latest GROUP BY state", key=("state",)),
    "active_devices": FlinkQuery(
        f"SELECT {_QUARTER}, COUNT(DISTINCT device) FROM readings GROUP BY {_QUARTER}", key=("quarter",)
    ),
    "peaks": FlinkQuery("SELECT device, event_time, `power` FROM readings WHERE `power` >= 999"),
}
