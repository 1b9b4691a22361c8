SELECT meter, count(DISTINCT (n, site)) AS c, max((n, power))::VARCHAR AS m FROM readings GROUP BY meter; -- aggregate
SELECT e::VARCHAR AS e, t FROM (SELECT meter::ENUM('d', 'b', 'a') AS e, t FROM readings ORDER BY e, t LIMIT 3); -- top exchange top
SELECT power / 0 AS p, count(*) AS c, max(n / 0) AS hi, sum(power * 0) AS zero FROM readings GROUP BY 1; -- total exchange merge
SELECT meter, sum(weight / amount) AS s, max(amount / amount) AS hi, min(amount / 0) AS lo FROM orders GROUP BY meter; -- total exchange merge
SELECT id, rank() OVER (ORDER BY amount / 0 DESC) AS r FROM orders; -- exchange ranking
SELECT if(n > 3, INTERVAL 30 DAY, INTERVAL 1 MONTH) = INTERVAL 30 DAY AS same, to_hours(n) AS i, max(t - date_trunc('day', t)) AS m FROM readings GROUP BY ALL; -- exchange aggregate
SELECT meter, histogram(n) AS h, min(md5(site)::UUID) AS u, bitstring_agg(n, 0, 8) AS b, min(t::TIMESTAMP_NS) AS ns, max(tags) AS l FROM readings GROUP BY meter; -- aggregate
SELECT DISTINCT [n, 1]::INT[2] AS a, MAP {meter: n} AS m, [] AS nothing, site::BLOB AS b, t::TIMESTAMP::TIME AS clock, n::UHUGEINT AS h FROM readings; -- total exchange merge
WITH a AS (SELECT NULL AS x, [] AS l, t FROM readings) SELECT coalesce(x, t) AS t, list_append(l, 'a') AS l FROM a; -- exchange
SELECT NULL AS a, '7' AS b FROM orders UNION ALL SELECT t, n FROM readings UNION ALL SELECT NULL, 2.5; -- exchange exchange constant
SELECT id, t FROM orders JOIN readings ON amount = power AND placed::DATE = date_trunc('day', t); -- exchange exchange join
SELECT meter, sum(n::FLOAT) AS f, avg(n::UTINYINT) AS u, sum(n > 2) AS b, avg(t) AS t, count(NULL) AS z, sum(2) AS two FROM readings GROUP BY meter; -- aggregate
SELECT count(*) AS c FROM (SELECT if(n > 3, meter, upper(meter)) COLLATE NOCASE AS m FROM readings) GROUP BY m; -- exchange whole
SELECT x FROM (SELECT n, if(n > 3, 'x', n::VARCHAR)::INT AS x FROM readings) WHERE n <= 3; --
SELECT CASE WHEN n > 9 THEN error('no') ELSE n END AS n, 1e0 AS d, -2 ** 2 AS p, - -n AS m, site LIKE 'n\_%' ESCAPE '\' AS l, tags[2:] AS s, NOT n IS NULL IS TRUE AS b FROM readings; --
SELECT percentile_disc(0.3) WITHIN GROUP (ORDER BY n DESC) AS p, string_agg(DISTINCT site, ',' ORDER BY site) AS s, arg_max(n, t, 2) AS a FROM readings; -- exchange aggregate
SELECT unnest({'a': n, 'b': site}) FROM readings; --
VALUES (1, 'a'), (1, 'a'); -- constant
