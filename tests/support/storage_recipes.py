"""Runs the documented ways of reading a table's files with other tools."""

import re
from pathlib import Path

import duckdb

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "storage.md"


def read_recipe(title, table_folder):
    [code] = re.findall(rf'title="{title}"\n(.*?)```', PAGE.read_text(), re.DOTALL)
    return code.replace("FOLDER/tables/NAME", str(table_folder))


def query_files(table_folder, query):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.execute(read_recipe("current-files.sql", table_folder))
        return database.execute(query).fetchall()
