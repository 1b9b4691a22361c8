SELECT site, count(*) AS c, count(DISTINCT n) AS d, count(DISTINCT meter) FILTER (power > 5) AS m, max(power) AS p FROM readings GROUP BY ALL; -- total exchange total exchange total total exchange total total exchange merge
SELECT count(DISTINCT meter) AS m, count(DISTINCT amount) FILTER (weight > 1) AS a, max(weight) AS w FROM orders; -- total exchange total exchange total total exchange total exchange total total exchange merge
SELECT meter, count(DISTINCT tags) AS d FROM readings GROUP BY ALL; -- total total
SELECT count(DISTINCT site) AS d FROM readings WHERE n > 100; -- total exchange total total exchange merge
SELECT meter, window_end, count(*) AS c, avg(amount) AS a FROM hop(orders, placed, INTERVAL 1 HOUR, INTERVAL 20 MINUTE) GROUP BY ALL; -- total merge exchange merge
SELECT window_start, count(n) AS c FROM hop(readings, t, INTERVAL 30 MINUTE, INTERVAL 10 MINUTE) GROUP BY ALL; -- total total exchange merge
SELECT window_start, max(n) AS c FROM hop(readings, t, INTERVAL 25 MINUTE, INTERVAL 10 MINUTE) GROUP BY ALL; -- total exchange merge
SELECT site, meter, window_start, window_end, avg(power) AS p, max(t) AS l FROM session(readings, site, t, INTERVAL 25 MINUTE) GROUP BY ALL; -- total exchange session merge
SELECT window_start, count(n) AS c FROM session(readings, meter, t, INTERVAL 12 MINUTE) GROUP BY ALL; -- total session total exchange merge
SELECT site, meter, t, rank() OVER (PARTITION BY site ORDER BY n DESC NULLS FIRST) AS r FROM readings QUALIFY r <= 3; -- top exchange top
SELECT meter, tags, row_number() OVER (PARTITION BY meter ORDER BY site, t) AS r FROM readings QUALIFY r <= 9; -- top
SELECT a.site, max(b.t) AS l, sum(a.power) AS p FROM readings a JOIN readings b USING (site) GROUP BY ALL; -- exchange exchange join total
SELECT a.t, b.meter FROM readings a JOIN readings b USING (site) QUALIFY row_number() OVER (PARTITION BY a.site, a.t ORDER BY b.power, b.t) <= 2; -- exchange exchange join top
SELECT t, id, amount FROM readings r JOIN orders o ON r.meter = o.meter AND amount < power; -- exchange exchange join
SELECT a.id, b.amount FROM orders a JOIN orders b ON a.meter = b.meter AND b.placed BETWEEN a.placed AND a.placed + INTERVAL 1 HOUR; -- exchange exchange join
SELECT amount, t::DATE AS d, count(*) AS c, count(DISTINCT meter) AS m FROM readings JOIN orders USING (meter) GROUP BY ALL; -- total exchange exchange join total total exchange merge
SELECT site, max(power) AS p, count(DISTINCT amount) FILTER (n > 2) AS a FROM readings LEFT JOIN orders USING (meter) GROUP BY ALL; -- total exchange exchange join total total exchange total total exchange merge
SELECT amount, count(*) AS c, count(site) AS s, sum(n) AS n FROM orders LEFT JOIN readings ON id = n GROUP BY ALL; -- exchange total exchange join total exchange merge
SELECT site, amount, count(*) AS c, avg(power) AS p, min(t) AS t FROM orders FULL JOIN readings ON id = n GROUP BY ALL; -- exchange total exchange join total exchange merge
SELECT site, sum(x) AS s, avg(y) AS a FROM (SELECT *, (n - 4) * 2000000000000000000 AS x, n * 1300000000000000000 AS y FROM readings) JOIN orders USING (meter) GROUP BY ALL; -- total exchange exchange join total exchange merge
SELECT id, count(*) AS c, sum(n) AS s FROM orders o LEFT JOIN readings r ON o.meter = r.meter AND amount > 0 GROUP BY ALL; -- exchange total exchange join total exchange merge
SELECT id, count(*) AS c, max(n) AS m FROM readings r LEFT JOIN orders o ON o.meter = r.meter AND n > 2 GROUP BY ALL; -- total exchange exchange join total exchange merge
SELECT meter, t FROM readings QUALIFY dense_rank() OVER (PARTITION BY site, t::DATE ORDER BY n) <= 2; -- exchange top
SELECT site, meter, grouping(site, meter) AS g, count(DISTINCT n) AS d, max(power) AS p FROM readings GROUP BY ROLLUP (site, meter); -- total exchange total exchange total total exchange merge total exchange total exchange total total exchange merge exchange total total total merge exchange
SELECT t::DATE AS day, site, count(DISTINCT meter) FILTER (n > 2) AS d, count(*) AS c FROM readings GROUP BY day, ROLLUP (site); -- total total exchange merge total total exchange merge exchange
SELECT d, rank() OVER (ORDER BY w) AS r FROM (SELECT count(DISTINCT amount) AS d, count(DISTINCT id) AS w FROM orders GROUP BY CUBE (meter, weight)); -- total exchange total total exchange total total exchange merge total exchange total total exchange total total exchange merge exchange total exchange total total exchange total total exchange merge exchange total exchange total total exchange total total exchange merge exchange ranking
SELECT t, n FROM readings QUALIFY dense_rank() OVER (ORDER BY n DESC) <= 2; -- top exchange top
SELECT t, rank() OVER (ORDER BY power) AS r FROM readings ORDER BY power, t LIMIT 4; -- top exchange top top
