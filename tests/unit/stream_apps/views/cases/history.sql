SELECT meter, max(t) AS seen, arg_max(power, t) AS p, arg_min(site, t) AS s, count(*) AS c FROM readings GROUP BY ALL; -- total
SELECT site, max_by(tags, t) FILTER (n > 2) AS a, arg_max_null(n, t) AS b, last(n ORDER BY power, t DESC) AS c FROM readings GROUP BY ALL; -- total exchange merge
SELECT first(site ORDER BY n NULLS FIRST, t) AS a, any_value(power ORDER BY site DESC, t) AS b, last(power ORDER BY t) AS c FROM readings; -- total exchange merge
SELECT meter, arg_max(amount, id) AS a, arg_min(id, placed) AS b, last(weight ORDER BY amount, id) AS c FROM orders GROUP BY ALL; -- total exchange merge
SELECT meter, arg_max(c, h) AS c FROM (SELECT meter, date_trunc('hour', t) AS h, count(*) AS c FROM readings GROUP BY ALL) GROUP BY ALL; -- total total
SELECT meter, stddev(power) AS a, var_pop(power) AS b, variance(n) FILTER (site = 'north') AS c, stddev_pop(power + 1e5) AS d FROM readings GROUP BY ALL; -- total
SELECT meter, stddev(weight) AS a, var_pop(amount) AS b, avg(amount) AS c FROM orders GROUP BY ALL; -- total exchange merge
SELECT site, stddev(power) AS a, count(DISTINCT n) AS d, arg_max(n, t) AS l FROM readings GROUP BY ALL; -- total exchange total exchange total total exchange merge
SELECT stddev(power) AS a, arg_max(n, t) AS l, bool_and(n > 1) AS b, count_if(n > 1) AS c FROM readings WHERE n > 100; -- total exchange merge
SELECT meter, date_trunc('hour', t) AS h, bool_and(n > 0) AS a, bool_or(power > 9) AS b, count_if(site = '') AS c FROM readings GROUP BY ALL; -- total
SELECT meter, bool_and(amount > 0) FILTER (weight > 1) AS a, bool_or(amount > 1) AS b FROM orders GROUP BY ALL; -- total exchange merge
SELECT site, n, grouping(site, n) AS g, count(*) AS c, sum(n) AS s, stddev(power) AS d FROM readings GROUP BY ROLLUP (site, n); -- total exchange merge total exchange merge total exchange merge
SELECT meter, date_trunc('hour', t) AS h, max(power) AS p FROM readings GROUP BY meter, ROLLUP (h); -- total total
SELECT gone, sum(amount) AS a FROM orders GROUP BY GROUPING SETS ((meter, gone), (gone), (), ()); -- total exchange merge total exchange merge total exchange merge total exchange merge
SELECT site, meter, count(*) AS c FROM readings WHERE n > 100 GROUP BY CUBE (site, meter); -- total exchange merge total exchange merge total exchange merge total exchange merge
SELECT id FROM orders WHERE meter NOT IN (SELECT meter FROM readings); -- exchange total exchange subquery total subquery
SELECT t, n IN (SELECT amount FROM orders) AS a, n + 1 NOT IN (SELECT id FROM orders) AS b, site IN (SELECT meter FROM orders WHERE id < 0) AS c FROM readings; -- exchange total exchange subquery total subquery total exchange subquery total subquery total exchange subquery total subquery
SELECT id FROM orders o WHERE NOT EXISTS (FROM readings r WHERE r.meter = o.meter AND n = 3) AND EXISTS (FROM readings); -- exchange total exchange join exchange total exchange subquery
SELECT id FROM orders ANTI JOIN readings ON id = n; -- exchange total exchange join
SELECT t, sum(power) OVER w AS s, avg(n) OVER w AS a, count(*) OVER w AS c, max(power) FILTER (n > 5) OVER w AS m, row_number() OVER w AS r FROM readings WINDOW w AS (PARTITION BY meter ORDER BY t); -- window
SELECT t, sum(power) OVER w AS s, rank() OVER w AS r, min(t) OVER w AS m FROM readings WINDOW w AS (ORDER BY n DESC, site); -- exchange window
SELECT id, sum(amount) OVER (PARTITION BY meter ORDER BY placed NULLS FIRST, id ROWS UNBOUNDED PRECEDING) AS s FROM orders; -- exchange window
SELECT DISTINCT ON (meter) meter, id FROM orders ORDER BY meter, placed DESC, id; -- exchange top
SELECT t, site, lag(site) OVER (PARTITION BY meter ORDER BY t) AS before FROM readings QUALIFY site <> before; -- window
SELECT amount, date_trunc('hour', t) AS h, count(*) AS c, avg(power) AS p, max(t) AS l FROM readings JOIN orders USING (meter) GROUP BY ALL; -- total exchange exchange join total exchange merge
SELECT upper(o.meter) AS m, count(site) AS c, sum(n) FILTER (power > 0) AS s, bool_or(power > 9) AS b FROM orders o JOIN readings ON id = n GROUP BY ALL; -- exchange total exchange join total exchange merge
WITH hours AS (SELECT meter, date_trunc('hour', t) AS h, sum(n) AS s, max(power) AS p FROM readings GROUP BY ALL) SELECT a.meter, a.h, a.s, b.p FROM hours a LEFT JOIN hours b ON a.meter = b.meter AND b.h = a.h + INTERVAL 1 HOUR; -- total join
WITH sites AS (SELECT site, median(power) AS m FROM readings GROUP BY ALL) FROM sites WHERE m >= (SELECT avg(m) FROM sites) UNION ALL FROM sites; -- exchange aggregate exchange constant total exchange merge subquery subquery
