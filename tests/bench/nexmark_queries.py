"""The queries of Nexmark as views, with the meanings and numbers that they have in github.com/nexmark/nexmark.

Where the original leaves ties open (q6, q9, q18, q19), the order has further columns, so that every row can be checked.
The tables have no identity, because the original counts every record.
"""

import re

TABLES = """
CREATE TABLE person (
    id BIGINT NOT NULL, name VARCHAR NOT NULL, email_address VARCHAR NOT NULL, credit_card VARCHAR NOT NULL,
    city VARCHAR NOT NULL, state VARCHAR NOT NULL, date_time TIMESTAMPTZ NOT NULL, extra VARCHAR NOT NULL
) WITH (key = 'id', time = 'date_time');

CREATE TABLE auction (
    id BIGINT NOT NULL, item_name VARCHAR NOT NULL, description VARCHAR NOT NULL, initial_bid BIGINT NOT NULL,
    reserve BIGINT NOT NULL, date_time TIMESTAMPTZ NOT NULL, expires TIMESTAMPTZ NOT NULL, seller BIGINT NOT NULL,
    category BIGINT NOT NULL, extra VARCHAR NOT NULL
) WITH (key = 'id', time = 'date_time');

CREATE TABLE bid (
    auction BIGINT NOT NULL, bidder BIGINT NOT NULL, price BIGINT NOT NULL, channel VARCHAR NOT NULL,
    url VARCHAR NOT NULL, date_time TIMESTAMPTZ NOT NULL, extra VARCHAR NOT NULL
) WITH (key = 'auction', time = 'date_time');

CREATE TABLE side_input (id BIGINT PRIMARY KEY, label VARCHAR NOT NULL);
"""

LEFT_OUT = {"q12": "its windows are in processing time, so the result depends on when the events are read"}

_VALID_BIDS = "auction a JOIN bid b ON b.auction = a.id AND b.date_time BETWEEN a.date_time AND a.expires"


def _count_by_price(argument: str, name: str) -> str:
    return f"""count({argument}) AS {name},
        count({argument}) FILTER (WHERE price < 10000) AS low_{name},
        count({argument}) FILTER (WHERE price >= 10000 AND price < 1000000) AS medium_{name},
        count({argument}) FILTER (WHERE price >= 1000000) AS high_{name}"""


_BIDS = _count_by_price("*", "bids")
_BIDDERS = _count_by_price("DISTINCT bidder", "bidders")
_AUCTIONS = _count_by_price("DISTINCT auction", "auctions")

QUERIES = {
    # Every bid.
    "q0": "SELECT auction, bidder, price, date_time, extra FROM bid",
    # Prices in euros.
    "q1": "SELECT auction, bidder, 0.908 * price AS price, date_time, extra FROM bid",
    # The bids for a few auctions.
    "q2": "SELECT auction, price FROM bid WHERE auction % 123 = 0",
    # The sellers of one category in three states.
    "q3": """
        SELECT p.name, p.city, p.state, a.id
        FROM auction a JOIN person p ON p.id = a.seller
        WHERE a.category = 10 AND p.state IN ('OR', 'ID', 'CA')""",
    # The mean winning price of each category.
    "q4": f"""
        SELECT category, avg(price) AS mean_price
        FROM (SELECT a.id, a.category, max(b.price) AS price FROM {_VALID_BIDS} GROUP BY ALL)
        GROUP BY ALL""",
    # The auctions with the most bids in each hopping window.
    "q5": """
        SELECT auction, count(*) AS bids
        FROM hop(bid, date_time, INTERVAL 10 SECOND, INTERVAL 2 SECOND)
        GROUP BY auction, window_start
        QUALIFY rank() OVER (PARTITION BY window_start ORDER BY count(*) DESC) = 1""",
    # The moving mean of each seller's winning prices.
    "q6": f"""
        SELECT seller, avg(price) OVER (PARTITION BY seller ORDER BY date_time, id ROWS 10 PRECEDING) AS mean_price
        FROM (
            SELECT a.id, a.seller, b.price, b.date_time FROM {_VALID_BIDS}
            QUALIFY row_number() OVER (PARTITION BY a.id, a.seller ORDER BY b.price DESC, b.date_time) = 1
        )""",
    # The highest bids of every ten seconds.
    "q7": """
        SELECT auction, price, bidder, date_time, extra FROM bid
        QUALIFY rank() OVER (PARTITION BY time_bucket(INTERVAL 10 SECOND, date_time) ORDER BY price DESC) = 1""",
    # Persons who open an auction in the ten seconds in which they register.
    "q8": """
        SELECT p.id, p.name, p.window_start
        FROM (SELECT DISTINCT id, name, time_bucket(INTERVAL 10 SECOND, date_time) AS window_start FROM person) p
        JOIN (SELECT DISTINCT seller, time_bucket(INTERVAL 10 SECOND, date_time) AS window_start FROM auction) a
        ON a.seller = p.id AND a.window_start = p.window_start""",
    # Each auction with its winning bid.
    "q9": f"""
        SELECT a.*, b.auction, b.bidder, b.price, b.date_time AS bid_date_time, b.extra AS bid_extra
        FROM {_VALID_BIDS}
        QUALIFY row_number() OVER (PARTITION BY a.id ORDER BY b.price DESC, b.date_time, b.extra) = 1""",
    # Every bid with its day and minute. The original writes these rows to files.
    "q10": """
        SELECT auction, bidder, price, date_time, extra,
               strftime(date_time, '%Y-%m-%d') AS bid_day, strftime(date_time, '%H:%M') AS bid_minute
        FROM bid""",
    # The bids in each session of a bidder.
    "q11": """
        SELECT bidder, count(*) AS bids, window_start, window_end
        FROM session(bid, bidder, date_time, INTERVAL 10 SECOND)
        GROUP BY ALL""",
    # Every bid with a value from a small table.
    "q13": """
        SELECT b.auction, b.bidder, b.price, b.date_time, s.label
        FROM bid b JOIN side_input s ON s.id = b.auction % 10000""",
    # Several expressions for the bids in a range of prices.
    "q14": """
        SELECT auction, bidder, 0.908 * price AS price,
               CASE WHEN hour(date_time) BETWEEN 8 AND 18 THEN 'dayTime'
                    WHEN hour(date_time) IN (7, 19) THEN 'otherTime'
                    ELSE 'nightTime' END AS time_of_day,
               date_time, extra, length(extra) - length(replace(extra, 'c', '')) AS letters_c
        FROM bid
        WHERE 0.908 * price > 1000000 AND 0.908 * price < 50000000""",
    # Distinct bidders and auctions per day.
    "q15": f"SELECT date_time::DATE AS bid_day, {_BIDS}, {_BIDDERS}, {_AUCTIONS} FROM bid GROUP BY ALL",
    # The same per channel.
    "q16": f"""
        SELECT channel, date_time::DATE AS bid_day, strftime(max(date_time), '%H:%M') AS last_minute,
               {_BIDS}, {_BIDDERS}, {_AUCTIONS}
        FROM bid GROUP BY ALL""",
    # Counts and prices per auction and day.
    "q17": f"""
        SELECT auction, date_time::DATE AS bid_day, {_BIDS},
               min(price) AS min_price, max(price) AS max_price, avg(price) AS mean_price, sum(price) AS total_price
        FROM bid GROUP BY ALL""",
    # The last bid of each bidder for each auction.
    "q18": """
        SELECT * FROM bid
        QUALIFY row_number() OVER (PARTITION BY bidder, auction ORDER BY date_time DESC, extra) = 1""",
    # The ten highest bids for each auction.
    "q19": """
        SELECT *, row_number() OVER (PARTITION BY auction ORDER BY price DESC, extra) AS place
        FROM bid QUALIFY place <= 10""",
    # The bids of one category, each with its auction.
    "q20": """
        SELECT b.*, a.item_name, a.description, a.initial_bid, a.reserve, a.date_time AS auction_date_time, a.expires,
               a.seller, a.category, a.extra AS auction_extra
        FROM bid b JOIN auction a ON a.id = b.auction
        WHERE a.category = 10""",
    # The id of each bid's channel, if it has one.
    "q21": """
        SELECT auction, bidder, price, channel,
               CASE lower(channel) WHEN 'apple' THEN '0' WHEN 'google' THEN '1' WHEN 'facebook' THEN '2' WHEN 'baidu' THEN '3'
                    ELSE regexp_extract(url, '(&|^)channel_id=([^&]*)', 2) END AS channel_id
        FROM bid
        WHERE lower(channel) IN ('apple', 'google', 'facebook', 'baidu') OR regexp_matches(url, '(&|^)channel_id=')""",
    # The folders in each bid's URL.
    "q22": """
        SELECT auction, bidder, price, channel,
               split_part(url, '/', 4) AS folder1, split_part(url, '/', 5) AS folder2, split_part(url, '/', 6) AS folder3
        FROM bid""",
    # Each bid with its bidder, and with each auction that this person has opened.
    "q23": """
        SELECT b.bidder, b.price, b.channel, b.url, b.extra AS bid_extra,
               p.id AS person_id, p.name, p.email_address, p.credit_card, p.city, p.state, p.extra AS person_extra,
               a.item_name, a.description, a.initial_bid, a.reserve, a.date_time AS auction_date_time, a.expires,
               a.seller, a.category, a.extra AS auction_extra
        FROM bid b JOIN person p ON p.id = b.bidder JOIN auction a ON a.seller = b.bidder""",
}


def declare_view(name: str) -> str:
    """Return the SQL of one query's view, and of the tables that it reads. Flink's job reads no others either."""
    names = re.findall(r"(?:FROM|JOIN) (?:\w+\()?(\w+)", QUERIES[name])
    tables = [statement for statement in TABLES.strip().split("\n\n") if statement.split()[2] in names]
    return "\n\n".join([*tables, f"CREATE MATERIALIZED VIEW {name} AS {QUERIES[name]};\n"])
