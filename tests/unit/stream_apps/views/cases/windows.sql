SELECT meter, t, lag(power) OVER w AS a, lead(n, 2, 0) OVER w AS b FROM readings WINDOW w AS (PARTITION BY meter ORDER BY t); -- window
SELECT id, lag(id) OVER (PARTITION BY meter ORDER BY placed DESC, id) AS a FROM orders; -- exchange window
SELECT id, sum(amount) OVER (ORDER BY amount NULLS FIRST, id ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING) AS a FROM orders; -- exchange window
SELECT t, avg(power) OVER (PARTITION BY meter ORDER BY t RANGE INTERVAL 20 MINUTE PRECEDING) AS a FROM readings; -- window
SELECT t, sum(n) OVER (PARTITION BY meter ORDER BY t) AS a, n / sum(n) OVER (PARTITION BY site) AS b FROM readings; -- window exchange window
SELECT date_trunc('hour', t) AS h, meter, sum(n) AS s FROM readings GROUP BY 1, 2 QUALIFY rank() OVER (PARTITION BY h ORDER BY s DESC) <= 2; -- total top exchange top
FROM (SELECT id, row_number() OVER (PARTITION BY meter ORDER BY weight DESC, id) AS r FROM orders) WHERE r < 3; -- exchange top
SELECT DISTINCT ON (meter) meter, power FROM readings ORDER BY t DESC; -- top
SELECT id, amount FROM orders ORDER BY amount DESC, id LIMIT 3 OFFSET 1; -- top exchange top
SELECT meter, id FROM orders ORDER BY ALL LIMIT 4; -- top exchange top
