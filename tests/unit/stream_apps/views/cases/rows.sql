FROM readings; --
FROM orders; --
SELECT meter, power * 2 AS twice, twice + 1 AS more FROM readings WHERE twice > 1 OR n > 5; --
SELECT * EXCLUDE (tags) REPLACE (upper(site) AS site) FROM readings r WHERE r.n IN (1, 2); --
SELECT meter, unnest(tags) AS tag FROM readings; --
SELECT meter, tag FROM readings LEFT JOIN unnest(tags) u(tag) ON tag <> 'x'; --
SELECT [upper(x) || meter FOR x IN tags] AS l, {'a': n} AS s, NULL AS nothing FROM readings; --
SELECT meter, label FROM readings JOIN (VALUES (1, 'one'), (2, 'two')) v(n, label) USING (n); --
SELECT meter, n FROM readings UNION ALL SELECT meter, id FROM orders; -- exchange exchange
SELECT meter FROM readings UNION SELECT meter FROM orders; -- exchange exchange total exchange merge
SELECT n FROM readings EXCEPT ALL SELECT id FROM orders; -- exchange exchange except
SELECT meter FROM readings INTERSECT SELECT meter FROM orders; -- exchange exchange intersect
SELECT max(COLUMNS('power|n')) FROM readings; -- total exchange merge
WITH RECURSIVE r(i) AS (SELECT max(n) FROM readings UNION ALL SELECT i - 1 FROM r WHERE i > 0) FROM r; -- exchange whole
