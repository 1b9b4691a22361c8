"""The tables of a MySQL database work, with a warning for all that is not enforced."""

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.views.table_schemas import table_schema

DUMP = """
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `parcels` (
  `id` bigint(20) unsigned NOT NULL AUTO_INCREMENT COMMENT 'größer als `0`',
  `grams` int(11) DEFAULT '0',
  `key` mediumtext CHARACTER SET utf8mb4 COLLATE utf8mb4_bin DEFAULT '`a`',
  `state` enum('new','sent') COLLATE utf8mb4_unicode_ci NOT NULL DEFAULT 'new',
  `changed` datetime(3) NULL DEFAULT current_timestamp(3) ON UPDATE current_timestamp(3),
  PRIMARY KEY (`id`) USING BTREE,
  UNIQUE KEY `label` (`key`(20)),
  KEY `by state` (`state`,`changed` DESC) USING BTREE COMMENT 'lists',
  INDEX (grams),
  FULLTEXT KEY `words` (`key`),
  CONSTRAINT `positive` CHECK ((`grams` >= 0))
) ENGINE=InnoDB AUTO_INCREMENT=42 DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci COMMENT='all; parcels';
"""
PLAIN = """CREATE TABLE parcels (
    id UBIGINT PRIMARY KEY, grams INTEGER DEFAULT 0 CHECK ("grams" >= 0), key TEXT DEFAULT chr(96) || 'a' || chr(96),
    state ENUM('new', 'sent') NOT NULL DEFAULT 'new', changed TIMESTAMP(3)
)"""


def read_table(text):
    [table] = Declaration.from_sql(text).tables
    return table


def test_dump_is_a_plain_table_with_warnings():
    table = read_table(DUMP)
    assert table_schema(table) == table_schema(read_table(PLAIN))
    subjects = ["COLLATE utf8mb4_unicode_ci", "remove AUTO_INCREMENT", "ON UPDATE", "DEFAULT current_t", "UNIQUE"]
    for subject, warning in zip(subjects, table.warnings, strict=True):
        assert subject in warning.text


@pytest.mark.parametrize(
    ("written", "name"),
    [
        ("tinyint(1)", "TINYINT"),
        ("mediumint(8) unsigned zerofill", "UINTEGER"),
        ("year(4)", "SMALLINT"),
        ("varbinary(16)", "BLOB"),
        ("longblob", "BLOB"),
        ("datetime(6)", "TIMESTAMP"),
    ],
)
def test_type_holds_all_values(written, name):
    assert read_table(f"CREATE TABLE t (a {written}) ENGINE=MyISAM WITH (key = 'a')").columns[0].type == name


def test_keywords_of_mysql_can_name_columns_and_types():
    columns = "id INT, key VARCHAR(5), index STRUCT(id INT), spatial DECIMAL(5, 2), comment TEXT, fulltext year"
    table = read_table(f"CREATE TYPE year AS FLOAT; CREATE TABLE t ({columns})")
    assert [column.name for column in table.columns] == ["id", "key", "index", "spatial", "comment", "fulltext"]
    assert table.columns[-1].type == "FLOAT"
