-- The table and the state are large enough for files, and each task has many keys.
CREATE TABLE clicks (visitor BIGINT NOT NULL, clicked TIMESTAMPTZ NOT NULL, page VARCHAR NOT NULL)
WITH (key = 'page', time = 'clicked', identity = 'page, clicked', retention = '10000 days');

CREATE MATERIALIZED VIEW loyalty AS
SELECT clicks, count(*) AS visitors FROM (SELECT visitor, count(*) AS clicks FROM clicks GROUP BY visitor) GROUP BY clicks;

INSERT INTO clicks
SELECT n * n % 7919, TIMESTAMPTZ '2024-01-01' + INTERVAL (n) MINUTE, md5((n % 5000)::VARCHAR) FROM range(20000) AS numbers(n);

EXPECT loyalty VALUES (3, 1), (5, 3757), (6, 202);
