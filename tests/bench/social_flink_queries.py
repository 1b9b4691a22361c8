"""The views of ``social.sql`` in Flink SQL, with the same rows as long as no like is repeated and no post changes its author."""

from flink_sql import PLACE_KEY, FlinkQuery

FLINK_SETTINGS = {
    # Splitting would make a group of nearly each like. The local aggregation already relieves the popular posts.
    "table.optimizer.distinct-agg.split.enabled": "false",
    # The changes of a result's key arrive in order, so no sink needs to store its rows.
    "table.exec.sink.upsert-materialize": "NONE",
    "table.exec.sink.require-on-conflict": "false",
}


def _select_newest(table: str, key: str, columns: str) -> str:
    """Return a deduplication, which does what the connector upsert-kafka would. It also tells Flink that the key is unique."""
    return f"""(
        SELECT {key}, {columns}
        FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY {key} ORDER BY PROCTIME() DESC) AS place FROM {table})
        WHERE place = 1)"""


_USERS = _select_newest("users", "user_id", "name, country")
_POSTS = _select_newest("posts", "post_id", "author, created_at, text, tags")
# If views share the bare table, Flink plans no timer for their mini-batches, which then wait until they are full.
_LIKES = "(SELECT user_id, post_id, event_time FROM likes) AS liked"

FLINK_QUERIES = {
    "user_activity": FlinkQuery(
        f"SELECT user_id, COUNT(*), MAX(event_time) FROM {_LIKES} GROUP BY user_id", key=("user_id",)
    ),
    "post_likes": FlinkQuery(
        f"SELECT post_id, COUNT(*) AS likes, COUNT(DISTINCT user_id) AS fans FROM {_LIKES} GROUP BY post_id",
        key=("post_id",),
    ),
    "author_likes": FlinkQuery(
        f"SELECT author, SUM(likes), COUNT(*) FROM post_likes JOIN {_POSTS} AS post USING (post_id) GROUP BY author",
        key=("author",),
    ),
    # In this order, both joins know the keys of their inputs. In the other, cards get lost when their author changes.
    "post_cards": FlinkQuery(
        f"""SELECT author, created_at, post.post_id, name, text, COALESCE(likes, 0)
        FROM {_POSTS} AS post LEFT JOIN post_likes ON post_likes.post_id = post.post_id
        JOIN {_USERS} AS person ON user_id = author""",
        key=("post_id",),
    ),
    # With a count of its own, which only rises, Flink keeps a hundred rows. Over post_likes, it would sort all posts.
    "top_posts": FlinkQuery(
        f"""SELECT post_id, likes, place
        FROM (
            SELECT *, ROW_NUMBER() OVER (ORDER BY likes DESC, post_id) AS place
            FROM (SELECT post_id, COUNT(*) AS likes FROM {_LIKES} GROUP BY post_id))
        WHERE place <= 100""",
        key=(PLACE_KEY,),
    ),
    "tag_hour": FlinkQuery(
        f"""SELECT tag, FLOOR(created_at TO HOUR), COUNT(*)
        FROM {_POSTS} AS post CROSS JOIN UNNEST(tags) AS tagged (tag) GROUP BY tag, FLOOR(created_at TO HOUR)""",
        key=("tag", "hour"),
    ),
    # Flink would store every like for the join, so it gets the totals of each user. These need no distinct count either.
    "country_day": FlinkQuery(
        f"""SELECT country, `day`, SUM(likes), COUNT(*)
        FROM (
            SELECT user_id, CAST(event_time AS DATE) AS `day`, COUNT(*) AS likes
            FROM {_LIKES} GROUP BY user_id, CAST(event_time AS DATE)) AS user_day
        JOIN {_USERS} AS person USING (user_id) GROUP BY country, `day`""",
        key=("country", "day"),
    ),
    "totals": FlinkQuery(f"SELECT COUNT(*), MAX(event_time), 0 FROM {_LIKES}", key=(PLACE_KEY,)),
}
