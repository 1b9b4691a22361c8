-- Window functions and joins within an interval reach back across the horizon, and follow late events.
CREATE TABLE payments (id BIGINT NOT NULL, card VARCHAR NOT NULL, paid TIMESTAMPTZ NOT NULL, amount DECIMAL(12, 2), country VARCHAR)
WITH (key = 'country', time = 'paid', identity = 'id', retention = '10000 days');

CREATE MATERIALIZED VIEW balances AS
SELECT card, paid, sum(amount) OVER (PARTITION BY card ORDER BY paid) AS balance FROM payments;
CREATE MATERIALIZED VIEW steps AS
SELECT id, paid, amount - lag(amount) OVER (PARTITION BY card ORDER BY paid) AS step FROM payments;
CREATE MATERIALIZED VIEW country_hops AS
SELECT a.id, a.paid, b.id AS later_id FROM payments a JOIN payments b
ON a.card = b.card AND a.country <> b.country AND b.paid > a.paid AND b.paid <= a.paid + INTERVAL 2 DAY;

INSERT INTO payments VALUES
  (1, 'red', '2024-02-01 09:00', 100, 'DE'), (2, 'blue', '2024-02-01 10:00', 0.05, 'FR'), (3, 'red', '2024-02-02 23:00', 20, 'FR'),
  (4, 'red', '2024-02-04 01:00', 3, 'ES'), (4, 'red', '2024-02-04 01:00', 3, 'ES'), (6, 'blue', '2024-02-07 12:00', 7, 'DE'),
  (5, 'blue', '2024-02-06 12:00', NULL, 'ES'), (7, 'red', '2024-02-08 00:00', -23, 'DE'), (9, 'red', '2024-02-12 00:00', 1, 'DE'),
  (8, 'red', '2024-02-10 00:00', 2, 'FR'), (10, 'blue', '2024-02-12 08:00', 4, 'DE');

EXPECT balances VALUES
  ('blue', '2024-02-01 10:00', 0.05), ('blue', '2024-02-06 12:00', 0.05), ('blue', '2024-02-07 12:00', 7.05),
  ('blue', '2024-02-12 08:00', 11.05), ('red', '2024-02-01 09:00', 100), ('red', '2024-02-02 23:00', 120),
  ('red', '2024-02-04 01:00', 123), ('red', '2024-02-08 00:00', 100), ('red', '2024-02-10 00:00', 102),
  ('red', '2024-02-12 00:00', 103);
EXPECT steps VALUES
  (1, '2024-02-01 09:00', NULL), (2, '2024-02-01 10:00', NULL), (3, '2024-02-02 23:00', -80), (4, '2024-02-04 01:00', -17),
  (5, '2024-02-06 12:00', NULL), (6, '2024-02-07 12:00', NULL), (7, '2024-02-08 00:00', -26), (8, '2024-02-10 00:00', 25),
  (9, '2024-02-12 00:00', -1), (10, '2024-02-12 08:00', -3);
EXPECT country_hops VALUES
  (1, '2024-02-01 09:00', 3), (3, '2024-02-02 23:00', 4), (5, '2024-02-06 12:00', 6), (7, '2024-02-08 00:00', 8),
  (8, '2024-02-10 00:00', 9);
