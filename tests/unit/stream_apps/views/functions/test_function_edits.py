"""An edit that changes the answers of a function changes its digest, and the states of 0.4 are continued."""

import importlib
import sys

import pytest

import fluvial
from fluvial.settings import Settings
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.plan.loading import load_undeployed_catalog
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from support.released_plans import list_continued_digests

IMPORTS = "import collections, dataclasses, enum, functools, operator, typing\nimport fluvial, numpy\n"
FUNCTION = "\n@fluvial.function\ndef score(x: float) -> float:\n    return "
MODEL = "class Model:\n  def __init__(self): self.gain = EDIT\n"
REGISTRY = "RULES = {}\ndef rule(gain): RULES[gain] = gain\n"
# The definitions and the function's result. EDIT is first 1 and then 2; OTHER is the other number.
EDITS = {
    "constructor": (MODEL + "@functools.cache\ndef load(): return Model()", "load().gain"),
    "lazy global": (MODEL + "M = None\ndef load():\n  global M\n  M = M or Model()\n  return M", "load().gain"),
    "constant of a constructor": ("GAIN = EDIT\n" + MODEL.replace("EDIT", "GAIN"), "Model().gain"),
    "base class": (MODEL + "class Derived(Model): pass", "Derived().gain"),
    "post init": ("@dataclasses.dataclass\nclass S:\n  x: int\n  def __post_init__(s): s.x *= EDIT", "S(x).x"),
    "field order": ("@dataclasses.dataclass\nclass S:\n  aEDIT: int\n  aOTHER: int", "S(x, 0).a1"),
    "field factory": (
        "@dataclasses.dataclass\nclass S:\n  x: int = dataclasses.field(default_factory=lambda: EDIT)",
        "S().x",
    ),
    "cached property": ("class C:\n  @functools.cached_property\n  def gain(self): return EDIT\nM = C()", "M.gain"),
    "operator": ("class C:\n  def __mul__(self, x): return EDIT\nM = C()", "M * x"),
    "enum method": ("class Unit(enum.Enum):\n  W = 0\n  def gain(self): return EDIT", "Unit.W.gain()"),
    "named tuple": ("P = collections.namedtuple('P', 'aEDIT aOTHER')(5, 6)", "P.a1"),
    "dict order": ("RULES = {EDIT: 0, OTHER: 0}", "next(iter(RULES))"),
    "nested dict order": ("RULES = [{EDIT: 0, OTHER: 0}]", "next(iter(RULES[0]))"),
    "assignment order": ("RULES = {}\nRULES[EDIT] = 0\nRULES[OTHER] = 0", "next(iter(RULES))"),
    "registration order": (REGISTRY + "rule(EDIT)\nrule(OTHER)", "next(iter(RULES))"),
    "default argument": ("def first(rules={EDIT: 0, OTHER: 0}): return next(iter(rules))", "first()"),
    "closure": ("def build(rules): return lambda: next(iter(rules))\nf = build({EDIT: 0, OTHER: 0})", "f()"),
    "dict factory": ("GAINS = collections.defaultdict(lambda: EDIT)", "GAINS[x]"),
    "built-in method": ("get = {9: EDIT}.get", "get(x)"),
    "library object": ("curve = numpy.poly1d([EDIT, 0])", "curve(x)"),
    "function attribute": ("def f(): pass\nf.gain = EDIT", "f.gain"),
    "dispatch": ("@functools.singledispatch\ndef f(x): pass\n@f.register(float)\ndef _(x): return EDIT", "f(x)"),
}
VIEWS = """
CREATE TABLE readings (meter VARCHAR, t TIMESTAMPTZ NOT NULL, x DOUBLE) WITH (key = 'meter', time = 't');
CREATE MATERIALIZED VIEW totals AS SELECT meter, sum(score(x)) AS total FROM readings GROUP BY meter;
CREATE MATERIALIZED VIEW overall AS SELECT score(max(total)) AS best FROM totals;
"""


@pytest.fixture
def load(tmp_path_factory, monkeypatch):
    """Return a function that imports ``score`` from a new folder, which also has the module ``edited_rules``."""

    def load_function(source, rules=""):
        folder = tmp_path_factory.mktemp("functions")
        (folder / "edited_functions.py").write_text(IMPORTS + source)
        (folder / "edited_rules.py").write_text(IMPORTS + rules)
        monkeypatch.syspath_prepend(folder)
        try:
            [function] = fluvial.Declaration(functions=importlib.import_module("edited_functions").score).functions
            return function
        finally:
            sys.modules.pop("edited_functions", None)
            sys.modules.pop("edited_rules", None)

    return load_function


def list_versions(text):
    return [text.replace("EDIT", edit).replace("OTHER", other) for edit, other in ("12", "21")]


def assert_changed(before, after):
    assert before(9.0) != after(9.0)
    assert before.stored_name not in list_stored_forms(after.stored_name)
    assert after.stored_name not in list_stored_forms(before.stored_name)


@pytest.mark.parametrize("name", EDITS)
def test_edit_counts_in_the_same_file_and_in_an_imported_one(load, name):
    definitions, result = EDITS[name]
    versions = list_versions(definitions)
    assert_changed(*(load(version + FUNCTION + result) for version in versions))
    assert_changed(*(load("from edited_rules import *" + FUNCTION + result, version) for version in versions))


@pytest.mark.parametrize(
    ("statement", "result"),
    [
        ("import edited_rules as rules", "rules.Model().gain"),
        ("import edited_rules", "getattr(edited_rules, 'Model')().gain"),
        ("from edited_rules import Model as Curve", "Curve().gain"),
    ],
)
def test_edit_counts_with_any_kind_of_import(load, statement, result):
    assert_changed(*(load(statement + FUNCTION + result, version) for version in list_versions(MODEL)))


def test_edit_counts_inside_an_enclosing_function(load):
    source = (
        "def build():\n  rules = {EDIT: 0, OTHER: 0}\n"
        "  def score(x: float) -> float: return next(iter(rules))\n  return score\n"
        "score = fluvial.function(build())"
    )
    assert_changed(*map(load, list_versions(source)))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("class Model:", '# A comment\n\nclass Model:\n  """A docstring."""'),
        ("(self, gain)", "(self, gain: float) -> None"),
        ("gain = 5", "gain = 6"),
        ("M.fit(1)", "M.fit(2)"),
    ],
)
def test_documentation_and_unused_code_do_not_count(load, old, new):
    source = (
        "gain = 5\nclass Model:\n  def __init__(self, gain): self.gain = gain\nM = Model(2)\n"
        f"if __name__ == '__main__': M.fit(1){FUNCTION}M.gain"
    )
    assert old in source
    assert load(source).stored_name == load(source.replace(old, new)).stored_name


def test_order_that_differs_between_processes_does_not_count(load):
    source = f"import random\nWEIGHTS = dict.fromkeys(random.sample(range(50), 50), 1){FUNCTION}WEIGHTS[x]"
    assert load(source).stored_name == load(source).stored_name


def test_unchanged_views_accept_the_digests_of_release_0_4(tmp_path):
    (tmp_path / "views.sql").write_text(VIEWS)
    (tmp_path / "functions.py").write_text(IMPORTS + list_versions(MODEL)[0] + FUNCTION + "Model().gain * x")
    declarations = f"{tmp_path / 'views.sql'}, {tmp_path / 'functions.py'}"
    totals, overall = load_undeployed_catalog(Settings.model_validate({"worker": {"declarations": declarations}})).views
    [step] = list_first_stateful_nodes(totals)
    assert "2b4fc035ee1da24c" in list_continued_digests(totals)
    assert "6a7ca504244165c2" in list_continued_digests(overall)
    assert list_stored_forms(step.digest)[1] == "901800573219baf2"
