-- The output of tpchgen-cli, and 150 rounds of four updates:
--   orders      like RF1 and RF2: ten new and ten deleted orders, with their line items (about 100 rows)
--   customer    one customer gets another nation, segment and balance
--   supplier    one supplier gets another nation and balance
--   part        one part gets the attributes of another
CREATE TABLE rounds AS SELECT range + 1 AS round FROM range(150);

-- A new order is a copy of an existing one. The generator only uses the first 8 of every 32 keys.
CREATE TABLE refreshed AS
SELECT o_orderkey AS orderkey, number // 20 + 1 AS round, number % 2 = 0 AS __deleted, if(__deleted, orderkey, orderkey + 8) AS new_key
FROM (SELECT o_orderkey, row_number() OVER (ORDER BY hash(o_orderkey)) - 1 AS number FROM 'orders.parquet')
WHERE round IN (FROM rounds);

CREATE VIEW region AS SELECT *, 0 AS round FROM 'region.parquet';
CREATE VIEW nation AS SELECT *, 0 AS round FROM 'nation.parquet';
CREATE VIEW partsupp AS SELECT *, 0 AS round FROM 'partsupp.parquet';

CREATE VIEW orders AS
SELECT *, 0 AS round FROM 'orders.parquet'
UNION ALL BY NAME
SELECT original.* REPLACE (new_key AS o_orderkey), round, 'orders' AS kind, __deleted
FROM 'orders.parquet' original JOIN refreshed ON o_orderkey = orderkey;

CREATE VIEW lineitem AS
SELECT *, 0 AS round FROM 'lineitem.parquet'
UNION ALL BY NAME
SELECT original.* REPLACE (new_key AS l_orderkey), round, 'orders' AS kind, __deleted
FROM 'lineitem.parquet' original JOIN refreshed ON l_orderkey = orderkey;

CREATE VIEW customer AS
SELECT *, 0 AS round FROM 'customer.parquet'
UNION ALL BY NAME
SELECT own.* REPLACE ((round - 1) % 25 AS c_nationkey, other.c_mktsegment AS c_mktsegment, other.c_acctbal AS c_acctbal),
       round, 'customer' AS kind
FROM rounds JOIN 'customer.parquet' own ON own.c_custkey = round JOIN 'customer.parquet' other ON other.c_custkey = round + 25;

CREATE VIEW supplier AS
SELECT *, 0 AS round FROM 'supplier.parquet'
UNION ALL BY NAME
SELECT * REPLACE ((round - 1) % 25 AS s_nationkey, s_acctbal + 1 AS s_acctbal), 'supplier' AS kind
FROM 'supplier.parquet' JOIN rounds ON s_suppkey = round;

CREATE VIEW part AS
SELECT *, 0 AS round FROM 'part.parquet'
UNION ALL BY NAME
SELECT * REPLACE (round AS p_partkey), 'part' AS kind FROM 'part.parquet' JOIN rounds ON p_partkey = round + 25;
