-- Subqueries that become joins, and some that are computed again.
CREATE TABLE sightings (bird VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, height INTEGER) WITH (key = 'bird', time = 'seen');
CREATE TABLE birds (bird VARCHAR PRIMARY KEY, parent VARCHAR, usual_height INTEGER, is_gone BOOLEAN) WITH (deleted = 'is_gone');

CREATE MATERIALIZED VIEW last_heights AS
SELECT birds.bird, height FROM birds
LEFT JOIN LATERAL (SELECT height FROM sightings WHERE bird = birds.bird ORDER BY seen DESC LIMIT 1) ON true;
CREATE MATERIALIZED VIEW sighting_counts AS
SELECT bird, (SELECT count(*) FROM sightings WHERE bird = birds.bird) AS n FROM birds;
CREATE MATERIALIZED VIEW high_flights AS
SELECT bird, height FROM sightings s WHERE height > (SELECT avg(height) FROM sightings WHERE bird = s.bird);
CREATE MATERIALIZED VIEW last_sightings AS
SELECT bird, height FROM sightings s WHERE NOT EXISTS (FROM sightings WHERE bird = s.bird AND seen > s.seen);
CREATE MATERIALIZED VIEW usual_flights AS
SELECT bird, height FROM birds,
LATERAL (SELECT height FROM sightings WHERE bird = birds.bird ORDER BY abs(height - usual_height), height LIMIT 2);
CREATE MATERIALIZED VIEW families AS
WITH RECURSIVE family(founder, member) AS (
    SELECT bird, bird FROM birds WHERE parent IS NULL
    UNION ALL
    SELECT founder, bird FROM birds JOIN family ON parent = member
)
FROM family;

INSERT INTO sightings VALUES
  ('jay', '2024-05-01 06:00', 10), ('owl', '2024-05-01 23:00', 4), ('jay', '2024-05-03 06:00', 40), ('tit', '2024-05-02 07:00', 2),
  ('jay', '2024-05-02 06:00', 70), ('owl', '2024-05-04 23:00', 8), ('owl', '2024-05-02 23:00', NULL), ('jay', '2024-05-05 06:00', 20);
INSERT INTO birds VALUES
  ('jay', NULL, 10, false), ('owl', 'jay', 5, false), ('tit', NULL, 1, false), ('emu', 'tit', 0, false),
  ('jay', NULL, 60, false), ('tit', NULL, NULL, true), ('emu', 'owl', 0, false);

EXPECT last_heights VALUES ('jay', 20), ('owl', 8), ('emu', NULL);
EXPECT sighting_counts VALUES ('jay', 4), ('owl', 3), ('emu', 0);
EXPECT high_flights VALUES ('jay', 40), ('jay', 70), ('owl', 8);
EXPECT last_sightings VALUES ('jay', 20), ('owl', 8), ('tit', 2);
EXPECT usual_flights VALUES ('jay', 70), ('jay', 40), ('owl', 4), ('owl', 8);
EXPECT families VALUES ('jay', 'jay'), ('jay', 'owl'), ('jay', 'emu');
