-- Members move and leave, and articles are edited and withdrawn. The planner chooses the order of these joins.
CREATE TABLE towns (town INTEGER PRIMARY KEY, land VARCHAR NOT NULL);
CREATE TABLE members (member BIGINT PRIMARY KEY, town INTEGER, nickname VARCHAR, has_left BOOLEAN) WITH (deleted = 'has_left');
CREATE TABLE subscriptions (reader BIGINT, writer BIGINT, has_ended BOOLEAN, PRIMARY KEY (reader, writer)) WITH (deleted = 'has_ended');
CREATE TABLE articles (article BIGINT PRIMARY KEY, writer BIGINT, title VARCHAR, fee DECIMAL(8, 2), is_withdrawn BOOLEAN)
WITH (deleted = 'is_withdrawn');

CREATE MATERIALIZED VIEW land_fees AS
SELECT land, sum(fee)::DOUBLE AS fees FROM articles JOIN members ON member = writer JOIN towns USING (town)
WHERE (land = 'NO' AND fee > 1 OR land = 'IT' AND fee < 0) AND member IN (SELECT writer FROM subscriptions) GROUP BY land;
CREATE MATERIALIZED VIEW front_pages AS
SELECT reader, nickname, title FROM subscriptions JOIN articles USING (writer) JOIN members ON member = writer
QUALIFY row_number() OVER (PARTITION BY reader ORDER BY article DESC) <= 2;

INSERT INTO towns VALUES (1, 'NO'), (2, 'CH'), (3, 'NO'), (2, 'IT');
INSERT INTO members VALUES
  (1, 1, 'ada', false), (2, 1, 'bob', false), (3, NULL, 'cy', false), (4, 3, 'dee', false), (5, 3, 'eve', false), (2, 2, 'bob', false),
  (1, 1, 'Ada', false), (4, NULL, NULL, true);
INSERT INTO subscriptions VALUES
  (1, 2, false), (1, 4, false), (2, 1, false), (3, 1, false), (3, 2, false), (3, 5, false), (2, 3, false), (3, 5, true);
INSERT INTO articles VALUES
  (1, 1, 'tea', 2.50, false), (2, 1, 'rain', 0.50, false), (3, 2, 'sun', -1.25, false), (4, 1, 'snow', 4.00, false),
  (5, 1, 'fog', 8.00, false), (6, 4, 'wind', 16.00, false), (7, 5, 'hail', 32.00, false), (8, 3, NULL, NULL, false),
  (5, NULL, NULL, NULL, true), (3, 2, 'more sun', -1.75, false);

EXPECT land_fees VALUES ('IT', -1.75), ('NO', 6.5);
EXPECT front_pages VALUES (1, 'bob', 'more sun'), (2, 'Ada', 'snow'), (2, 'cy', NULL), (3, 'Ada', 'snow'), (3, 'bob', 'more sun');
