-- Views read the clock and nested values. One reads no table, and nothing reads the table of notes.
CREATE TABLE uplinks (
  device VARCHAR NOT NULL, reported TIMESTAMPTZ NOT NULL, hotspots STRUCT(name VARCHAR, rssi DOUBLE)[], decoded JSON
) WITH (key = 'device', time = 'reported', identity = 'device, reported');
CREATE TABLE notes (id INTEGER PRIMARY KEY, note VARCHAR);

CREATE MATERIALIZED VIEW limits AS FROM (VALUES ('celsius', 30), ('volts', 4)) AS limits(measure, highest);
CREATE MATERIALIZED VIEW excesses AS
SELECT device, measure, max(m.value::DOUBLE) AS value
FROM uplinks, json_each(decoded) AS m, limits WHERE m.key = measure AND m.value::DOUBLE > highest GROUP BY ALL;
CREATE MATERIALIZED VIEW hotspot_load AS
SELECT hotspot.name, count(*) AS frames, count(*) FILTER (reported > now() - INTERVAL 1 DAY) AS recent_frames, min(hotspot.rssi) AS weakest
FROM uplinks, unnest(hotspots) AS heard(hotspot) GROUP BY ALL;
CREATE MATERIALIZED VIEW silent WITH (alert = true, key = 'device') AS
SELECT device, count(*) AS frames FROM uplinks GROUP BY device HAVING max(reported) < now() - INTERVAL 1 DAY;

INSERT INTO uplinks VALUES
  ('d1', '2024-05-01 10:00', [{'name': 'mast', 'rssi': -90}], '{"celsius":21}'),
  ('d2', '2024-05-01 11:00', [{'name': 'mast', 'rssi': -110}, {'name': 'roof', 'rssi': -70}], '{"celsius":31,"volts":3}'),
  ('d3', '2024-05-02 11:00', [], NULL),
  ('d2', '2024-05-01 11:00', [{'name': 'mast', 'rssi': -110}, {'name': 'roof', 'rssi': -70}], '{"celsius":31,"volts":3}'),
  ('d1', now() - INTERVAL 1 HOUR, [{'name': 'roof', 'rssi': NULL}], '{"volts":4.5}'),
  ('d4', '2024-05-03 11:00', NULL, '{"lux":900}'),
  ('d2', '2024-04-30 11:00', [{'name': 'barn', 'rssi': -60}], '{"celsius":35.5}'),
  ('d3', now() - INTERVAL 2 HOUR, [{'name': 'mast', 'rssi': -80}], '{}'),
  ('d5', '2024-05-04 11:00', [{'name': 'barn', 'rssi': -65}], '{"volts":4}'),
  ('d4', '2024-05-05 11:00', [{'name': 'roof', 'rssi': -75}], '{"celsius":-5}');
INSERT INTO notes VALUES (1, 'first'), (2, NULL), (1, 'second');

EXPECT limits VALUES ('celsius', 30), ('volts', 4);
EXPECT excesses VALUES ('d1', 'volts', 4.5), ('d2', 'celsius', 35.5);
EXPECT hotspot_load VALUES ('barn', 2, 0, -65), ('mast', 3, 1, -110), ('roof', 3, 1, -75);
EXPECT silent VALUES ('d2', 2), ('d4', 2), ('d5', 1);
