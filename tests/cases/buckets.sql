-- Rows by time bucket freeze when their events expire. Other views go on reading them.
CREATE TABLE temperatures (room VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, celsius DOUBLE)
WITH (key = 'room', time = 't', retention = '10000 days');

CREATE MATERIALIZED VIEW room_day WITH (key = 'room', order = 'day DESC') AS
SELECT room, (t AT TIME ZONE 'Europe/Berlin')::DATE AS day, median(celsius) AS typical, count(*) AS n
FROM temperatures GROUP BY ALL;
CREATE MATERIALIZED VIEW warmest_days AS SELECT room, day, typical FROM room_day ORDER BY typical DESC, room, day LIMIT 2;
CREATE MATERIALIZED VIEW busy_windows AS
SELECT window_start, count(*) AS n FROM hop(temperatures, t, INTERVAL 2 DAY, INTERVAL 1 DAY) GROUP BY ALL HAVING count(*) > 3;

-- Berlin's clocks go forward on 31 March.
INSERT INTO temperatures VALUES
  ('hall', '2024-03-26 10:00', 25), ('attic', '2024-03-26 11:00', 12), ('hall', '2024-03-26 23:30', 18), ('hall', '2024-03-27 08:00', 19),
  ('attic', '2024-03-28 09:00', NULL), ('hall', '2024-03-30 22:30', 17), ('hall', '2024-03-30 12:00', 21), ('hall', '2024-03-31 22:30', 16),
  ('hall', '2024-03-31 21:30', 20), ('attic', '2024-04-02 12:00', 30), ('attic', '2024-04-02 13:00', 10), ('attic', '2024-04-02 14:00', 11);

EXPECT room_day VALUES
  ('attic', '2024-03-26', 12, 1), ('attic', '2024-03-28', NULL, 1), ('attic', '2024-04-02', 11, 3),
  ('hall', '2024-03-26', 25, 1), ('hall', '2024-03-27', 18.5, 2), ('hall', '2024-03-30', 19, 2), ('hall', '2024-03-31', 20, 1),
  ('hall', '2024-04-01', 16, 1);
EXPECT warmest_days VALUES ('hall', '2024-03-26', 25), ('hall', '2024-03-31', 20);
EXPECT busy_windows VALUES ('2024-03-26 00:00', 4), ('2024-03-30 00:00', 4);
