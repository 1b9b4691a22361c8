"""Files with Python functions: what is refused, and which edits change which views."""

import linecache
import sys

import pytest

import fluvial
from fluvial.errors import PipelineError, SettingsError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog, load_undeployed_catalog
from support.released_plans import list_continued_digests

VIEWS = """
CREATE TABLE posts (id BIGINT PRIMARY KEY, author VARCHAR, body VARCHAR);
CREATE MATERIALIZED VIEW moods AS SELECT author, avg(sentiment(body)) AS mood FROM posts GROUP BY author;
CREATE MATERIALIZED VIEW overall AS SELECT avg(mood) AS mood FROM moods;
CREATE MATERIALIZED VIEW loud AS SELECT id, shout(body) AS body FROM posts;
CREATE MATERIALIZED VIEW counts AS SELECT author, count(*) AS posts FROM posts GROUP BY author;
"""
FUNCTIONS = """
import functools
import fluvial
import function_test_words
from function_test_words import split_words

WEIGHTS = {"good": 1.0}

@fluvial.function(version="1")
def sentiment(body: str) -> float:
    return sum(map(weigh, split_words(body))) / function_test_words.SCALE

@functools.cache
def weigh(word):
    return WEIGHTS.get(word, 0.0)

@fluvial.function
def shout(body: str) -> str:
    return body.upper()
"""
WORDS = """
SCALE = 2
UNUSED = 3

def split_words(text):
    return text.split()
"""
IMPORTS = "from decimal import Decimal\nfrom typing import Annotated\nimport fluvial, pyarrow as pa\n"


@pytest.fixture
def load(tmp_path_factory, monkeypatch):
    """Return a function that loads files from a new folder."""

    def load_files(views=VIEWS, functions=FUNCTIONS, words=WORDS):
        folder = tmp_path_factory.mktemp("declarations")
        for name, text in {"views.sql": views, "functions.py": functions, "function_test_words.py": words}.items():
            (folder / name).write_text(text)
        monkeypatch.syspath_prepend(folder)
        sys.modules.pop("function_test_words", None)
        declarations = f"{folder / 'views.sql'}, {folder / 'functions.py'}"
        return load_undeployed_catalog(Settings.model_validate({"worker": {"declarations": declarations}}))

    yield load_files
    sys.modules.pop("function_test_words", None)
    linecache.clearcache()


def list_digests(catalog):
    return {view.name: list_continued_digests(view) for view in catalog.views}


def test_a_file_of_functions_does_not_bring_the_shipped_views(load):
    catalog = load()
    assert [function.name for function in catalog.functions] == ["sentiment", "shout"]
    assert "sensor_minute" not in catalog.results


@pytest.mark.extended
@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("import fluvial\n", "import fluvial\n\n\n# A comment\n", set()),
        ("    return body.upper()", '    """Shout."""\n    return (body.upper())  # loudly', set()),
        ("@fluvial.function\n", "from fluvial import function\n@function\n", set()),
        ("UNUSED = 3", "UNUSED = 4", set()),
        ("body.upper()", "body.title()", {"loud"}),
        ("(body: str) -> str", "(body: str | None) -> str", {"loud"}),
        ('version="1"', 'version="2"', {"moods", "overall"}),
        ('"good": 1.0', '"good": 1.5', {"moods", "overall"}),
        ("get(word, 0.0)", "get(word, 0.1)", {"moods", "overall"}),
        ("text.split()", "text.split(',')", {"moods", "overall"}),
        ("SCALE = 2", "SCALE = 3", {"moods", "overall"}),
    ],
)
def test_an_edit_changes_exactly_the_views_that_depend_on_it(load, old, new, changed):
    assert old in FUNCTIONS + WORDS
    before = list_digests(load())
    after = list_digests(load(functions=FUNCTIONS.replace(old, new), words=WORDS.replace(old, new)))
    assert {name for name in before if before[name] != after[name]} == changed
    assert all(before[name].isdisjoint(after[name]) for name in changed)


@pytest.mark.parametrize(
    ("definition", "problem"),
    [
        ("def lower(a: str) -> str", "lower is already a function or keyword of SQL"),
        ("def Coalesce(a: str) -> str", "Coalesce is already"),
        ("def select(a: str) -> str", "select is already"),
        ("def hop(a: str) -> str", "hop is already"),
        ("def __f(a: str) -> str", "reserved"),
        ("def größe(a: str) -> str", "cannot be the name of a function"),
        ("def f(a) -> str", "has no annotation for a"),
        ("def f(a: str)", "has no annotation for its result"),
        ("def f(a: 'Missing') -> str", "cannot be evaluated"),
        ("def f(a: set[str]) -> str", r"no SQL type for a, which is set\[str\]"),
        ("def f(a: int | str) -> str", "no SQL type for a"),
        ("def f(a: Decimal) -> str", r"DECIMAL\(12,2\)"),
        ("def f(a: pa.Array) -> pa.Array", r'Annotated\[pa.Array, "DOUBLE"\]'),
        ("def f(a: Annotated[pa.Array, 'DOUBLE']) -> float", "mixes Arrow arrays and single values"),
        ("def f(a: Annotated[int, 'INTEGR']) -> str", "cannot have the type INTEGR"),
        ("def f(a: Annotated[int, 'INT; SELECT 1']) -> str", "cannot have the type"),
        ("def f(a: Annotated[int, 'NULL']) -> str", "cannot have the type"),
        ("def f(a: Annotated[str, 'INTEGER']) -> str", "its values are of int"),
        ("def f(a: str) -> Annotated[str, 'JSON']", "cast the value in SQL"),
        ("def f() -> str", "has no parameters"),
        ("def f(*a: str) -> str", r"has the parameter \*a"),
        ("def f(a: int = 1) -> str", "has the parameter a=1"),
        ("async def f(a: str) -> str", "is asynchronous"),
    ],
)
def test_a_function_that_sql_cannot_call_is_refused(load, definition, problem):
    with pytest.raises(PipelineError, match=problem) as raised:
        load(functions=f"{IMPORTS}@fluvial.function\n{definition}: ...\n")
    assert str(raised.value).count("functions.py:4") == 1


def test_names_must_differ_in_more_than_case(load):
    with pytest.raises(PipelineError, match=r"SHOUT is also the name of the function at .*functions\.py"):
        load(functions=f"{FUNCTIONS}\n@fluvial.function\ndef SHOUT(body: str) -> str: ...\n")


def test_a_program_can_give_functions_beside_those_of_a_file(tmp_path):
    @fluvial.function
    def whisper(body: str) -> str:
        return body.lower()

    (tmp_path / "functions.py").write_text(f"{IMPORTS}@fluvial.function\ndef shout(body: str) -> str: ...")
    settings = Settings.model_validate({"worker": {"declarations": str(tmp_path / "functions.py")}})
    catalog = load_catalog(settings, [fluvial.Declaration(functions=whisper)])
    assert [function.name for function in catalog.functions] == ["whisper", "shout"]


def test_a_macro_cannot_have_the_name_of_a_function(load):
    with pytest.raises(PipelineError, match=r"shout .* function"):
        load(views=f"{VIEWS} CREATE MACRO shout(body) AS upper(body);")


def test_a_file_needs_the_decorator(load):
    with pytest.raises(SettingsError, match=r"no @fluvial\.function"):
        load(functions="def sentiment(body: str) -> float: ...")
