"""The views of ``social.sql`` in Pathway: ``measured_pathway_social.py BROKERS GROUP INPUT_PREFIX RESULT_PREFIX``.

Its topics have JSON, which Pathway parses without Python. Times are microseconds. It has no incremental top N, so it is spared
``top_posts``. The rows are the same as long as no like is repeated and no post changes.
"""

import sys

import pathway as pw

HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US
# Like Flink's mini-batches.
COMMIT_MS = 1_000


class User(pw.Schema):  # type: ignore[misc]
    user_id: str
    name: str
    country: str


class Post(pw.Schema):  # type: ignore[misc]
    post_id: str
    author: str
    created_at: int
    text: str
    tags: list[str]


class Like(pw.Schema):  # type: ignore[misc]
    user_id: str
    post_id: str
    event_time: int


def define_views(user_versions: pw.Table, posts: pw.Table, likes: pw.Table) -> dict[str, pw.Table]:
    """Return the views by name."""
    this, left, right, reducers = pw.this, pw.left, pw.right, pw.reducers
    users = user_versions.groupby(this.user_id).reduce(
        this.user_id, name=reducers.latest(this.name), country=reducers.latest(this.country)
    )
    post_likes = likes.groupby(this.post_id).reduce(
        this.post_id, likes=reducers.count(), fans=reducers.count_distinct(this.user_id)
    )
    counted_posts = posts.join_left(post_likes, left.post_id == right.post_id).select(
        left.author, left.created_at, left.post_id, left.text, likes=pw.coalesce(right.likes, 0)
    )
    # As in Flink, the join gets the totals of each user instead of every like.
    user_days = (
        likes.select(this.user_id, day=this.event_time // DAY_US * DAY_US)
        .groupby(this.user_id, this.day)
        .reduce(this.user_id, this.day, likes=reducers.count())
    )
    return {
        "user_activity": likes.groupby(this.user_id).reduce(
            this.user_id, likes=reducers.count(), seen=reducers.max(this.event_time)
        ),
        "post_likes": post_likes,
        "author_likes": counted_posts.filter(this.likes > 0)
        .groupby(this.author)
        .reduce(this.author, likes=reducers.sum(this.likes), liked_posts=reducers.count()),
        "post_cards": counted_posts.join(users, left.author == right.user_id).select(
            left.author, left.created_at, left.post_id, right.name, left.text, left.likes
        ),
        "tag_hour": posts.select(tag=this.tags, hour=this.created_at // HOUR_US * HOUR_US)
        .flatten(this.tag)
        .groupby(this.tag, this.hour)
        .reduce(this.tag, this.hour, posts=reducers.count()),
        "country_day": user_days.join(users, left.user_id == right.user_id)
        .select(right.country, left.day, left.likes)
        .groupby(this.country, this.day)
        .reduce(this.country, this.day, likes=reducers.sum(this.likes), active=reducers.count()),
        "totals": likes.reduce(likes=reducers.count(), latest=reducers.max(this.event_time)),
    }


def main(brokers: str, group: str, input_prefix: str, result_prefix: str) -> None:
    """Maintain the views until killed."""
    consumer = {"bootstrap.servers": brokers, "group.id": group, "auto.offset.reset": "earliest"}
    producer = {"bootstrap.servers": brokers, "compression.type": "lz4", "linger.ms": "50"}
    tables = (
        pw.io.kafka.read(
            consumer, topic=input_prefix + name, format="json", schema=schema, autocommit_duration_ms=COMMIT_MS
        )
        for name, schema in (("users", User), ("posts", Post), ("likes", Like))
    )
    for name, view in define_views(*tables).items():
        pw.io.kafka.write(view, producer, result_prefix + name, format="json")
    pw.run(monitoring_level=pw.MonitoringLevel.NONE)


if __name__ == "__main__":
    main(*sys.argv[1:])
