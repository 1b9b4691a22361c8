SELECT meter, time_bucket(INTERVAL 1 HOUR, t) AS hour, median(power) AS m, count(DISTINCT n) AS d FROM readings GROUP BY ALL; -- aggregate
SELECT site, (t AT TIME ZONE 'Europe/Berlin')::DATE AS day, list(n ORDER BY t) AS l FROM readings GROUP BY 1, day; -- exchange aggregate
SELECT meter, sum(n) AS n, avg(power) FILTER (n > 2) AS a, max(power) - min(power) AS r FROM readings GROUP BY meter HAVING n > 3; -- total
SELECT meter, count(*) AS c, sum(amount) AS s, max(amount) AS hi, min(placed) AS lo, sum(weight) AS w, avg(amount) AS a FROM orders GROUP BY ALL; -- total exchange merge
SELECT count(*) AS c, sum(power) AS s FROM readings WHERE n > 100; -- total exchange merge
SELECT median(amount) AS m FROM orders; -- exchange aggregate
SELECT meter, site, grouping(site) AS g, count(*) AS c FROM readings GROUP BY ROLLUP (meter, site); -- total exchange merge total exchange merge total exchange merge
SELECT DISTINCT site, tags FROM readings; -- total exchange merge
SELECT count(*) AS c FROM readings GROUP BY meter, n; -- total
SELECT tag, count(*) AS c FROM readings, unnest(tags) AS u(tag) GROUP BY ALL; -- total exchange merge
SELECT meter, window_start, window_end, sum(power) AS s FROM hop(readings, t, INTERVAL 30 MINUTE, INTERVAL 10 MINUTE) GROUP BY ALL; -- total merge
SELECT meter, window_start, window_end, count(*) AS c FROM session(readings, meter, t, INTERVAL 12 MINUTE) GROUP BY ALL; -- total session total
SELECT id, window_start, window_end FROM session(orders, meter, placed, gap := INTERVAL 40 MINUTE); -- exchange session
WITH h(m, hour, s) AS (SELECT meter, date_trunc('hour', t), sum(n) FROM readings GROUP BY ALL) SELECT hour, max(s) AS s FROM h GROUP BY hour; -- total total exchange merge
