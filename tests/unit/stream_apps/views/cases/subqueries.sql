SELECT (SELECT count(*) FROM readings) AS a, (SELECT max(amount) FROM orders) AS b; -- constant total exchange merge subquery total exchange merge subquery
SELECT (SELECT 1) AS one, (SELECT r.n + 1) AS m, (SELECT max(site || meter) FROM unnest(tags) u(site)) AS tag FROM readings r; --
SELECT t, name, value FROM readings, LATERAL (VALUES ('n', n), ('power', power)) v(name, value); --
SELECT t, l.n, i FROM readings LEFT JOIN LATERAL (SELECT n WHERE n > 3) l ON true, unnest(tags) WITH ORDINALITY u(tag, i); --
SELECT id, l.* FROM orders o, LATERAL (SELECT t, -power AS power FROM readings WHERE meter = o.meter ORDER BY power, t LIMIT 2) l; -- exchange top exchange join
SELECT id, c FROM orders o LEFT JOIN LATERAL (SELECT count(*) AS c FROM readings WHERE meter = o.meter AND t < placed HAVING c > 3) ON true; -- exchange exchange subquery
SELECT (SELECT max(r.n) FROM orders ORDER BY id LIMIT 1) AS m FROM readings r; -- exchange exchange whole
SELECT id, (SELECT count(*) FROM orders x WHERE x.amount < orders.amount) AS c FROM orders; -- exchange exchange subquery
SELECT id FROM orders WHERE (meter, id) IN (SELECT meter, n FROM readings); -- exchange total exchange join
SELECT t, meter NOT IN (SELECT meter FROM readings WHERE power > 9) AS a, n IN (SELECT amount FROM orders) AS b FROM readings; -- total subquery exchange total exchange subquery total subquery
SELECT id FROM orders o WHERE id > ALL (SELECT n FROM readings WHERE meter = o.meter AND n IN (SELECT id FROM orders)); -- exchange exchange exchange subquery exchange subquery
SELECT id, t FROM orders o JOIN readings r ON o.meter = r.meter AND t = (SELECT max(t) FROM readings WHERE meter = o.meter); -- exchange total exchange join exchange exchange join
SELECT id, t FROM orders o LEFT JOIN readings r ON n = id AND power > (SELECT avg(power) FROM readings); -- exchange exchange constant total exchange merge subquery subquery exchange join
SELECT meter, (SELECT count(*) FROM orders WHERE meter = r.meter) AS c FROM readings r GROUP BY meter HAVING max(n) IN (SELECT id FROM orders); -- total exchange exchange subquery exchange total exchange merge join
SELECT id, ARRAY(SELECT t FROM readings WHERE n = id ORDER BY t) AS times FROM orders; -- exchange exchange whole
SELECT a.id, b.id AS other FROM orders a, orders b, readings r WHERE a.id = n AND b.meter = r.meter AND a.amount > 0; -- exchange exchange join exchange exchange join
SELECT id FROM orders o WHERE amount = (SELECT min(amount) FROM orders x, readings r WHERE x.id = r.n AND x.meter = o.meter); -- exchange exchange exchange join total exchange merge exchange join
SELECT sum(amount * (1 - power)) AS s FROM orders, readings WHERE (id = n AND site = 'north' AND amount > 1) OR (id = n AND power < 3); -- exchange exchange join total exchange merge
SELECT id, t FROM orders o LEFT JOIN readings r ON id = n AND amount > 0 AND site = '' WHERE weight > 1 AND power IS NULL; -- exchange exchange join
SELECT meter, n FROM readings UNION ALL BY NAME SELECT id, meter FROM orders ORDER BY ALL OFFSET 50; -- exchange exchange top exchange top
WITH RECURSIVE s(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM s WHERE i < 4) SELECT i, t FROM s JOIN readings ON n = i; -- constant exchange exchange join
FROM (SELECT n * 2 AS m, row_number() OVER (PARTITION BY meter ORDER BY t DESC) AS r FROM readings) WHERE r <= 2; -- top
FROM (SELECT t, n, power FROM readings) UNPIVOT (value FOR name IN (n, power)); --
FROM readings PIVOT (sum(n) FOR site IN ('north', 'south') GROUP BY meter); -- exchange whole
SELECT id FROM orders WHERE amount BETWEEN (SELECT min(n) FROM readings) AND 0.5 * (SELECT max(amount) FROM orders); -- exchange constant total exchange merge subquery total exchange merge subquery subquery
SELECT t FROM readings WHERE site = (SELECT min(site) FROM readings WHERE n = 3); -- exchange constant total exchange merge subquery join
SELECT id FROM orders, (SELECT max(t) AS newest FROM readings) WHERE placed < newest - INTERVAL 1 HOUR; -- exchange total exchange merge subquery
