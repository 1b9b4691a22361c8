-- Posts are edited and deleted, and likes are taken back. The greatest version counts, whenever it arrives.
CREATE TABLE posts (post VARCHAR PRIMARY KEY, edition INTEGER NOT NULL, is_deleted BOOLEAN NOT NULL, body VARCHAR)
WITH (version = 'edition', deleted = 'is_deleted');
CREATE TABLE likes (post VARCHAR, fan VARCHAR, is_deleted BOOLEAN NOT NULL, PRIMARY KEY (post, fan)) WITH (deleted = 'is_deleted');

CREATE MATERIALIZED VIEW tag_mood AS
SELECT tag, count(*) AS posts, avg(sentiment(body)) AS mood FROM posts, unnest(regexp_extract_all(body, '#\w+')) AS tags(tag) GROUP BY tag;
CREATE MATERIALIZED VIEW most_liked WITH (order = 'likes DESC, post') AS
SELECT post, count(*) AS likes FROM likes WHERE post IN (SELECT post FROM posts) GROUP BY post ORDER BY likes DESC, post LIMIT 2;
CREATE MATERIALIZED VIEW long_posts AS
SELECT post, length(body) AS letters FROM posts WHERE length(body) > (SELECT avg(length(body)) - 2.5 FROM posts);

INSERT INTO posts VALUES
  ('p1', 1, false, 'love #tea'), ('p2', 2, false, 'bad #tea #rain'), ('p3', 1, false, NULL), ('p2', 1, false, 'outdated #never'),
  ('p4', 3, true, NULL), ('p1', 2, false, 'love #tea good #sun'), ('p4', 2, false, 'deleted #never'), ('p3', 2, false, 'sad #rain'),
  ('p5', 1, false, 'good #sun'), ('p2', 3, true, NULL), ('p6', 1, false, 'hate #rain');
INSERT INTO likes VALUES
  ('p2', 'ada', false), ('p2', 'bob', false), ('p2', 'cy', false), ('p1', 'ada', false), ('p1', 'ada', false), ('p3', 'ada', false),
  ('p3', 'bob', false), ('p1', 'bob', false), ('p5', 'cy', false), ('p3', 'ada', true), ('p4', 'ada', false), ('p5', 'dee', false);

EXPECT tag_mood VALUES ('#rain', 2, -2.5), ('#sun', 2, 2.25), ('#tea', 1, 2.5);
EXPECT most_liked VALUES ('p1', 2), ('p5', 2);
EXPECT long_posts VALUES ('p1', 19), ('p6', 10);
