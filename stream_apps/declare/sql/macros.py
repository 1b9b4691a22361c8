"""Reads ``CREATE MACRO``, which DuckDB also calls ``CREATE FUNCTION``.

A macro has one or more "forms", which are overloads with different numbers of arguments. The body of each is kept as a SELECT, so
that DuckDB can check its syntax. Named types, those of ``CREATE TYPE``, are replaced by their definitions in parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from fluvial.stream_apps.declare.sql.column_types import NamedTypes, Replacement, find_named_types, replace_spans
from fluvial.stream_apps.declare.sql.definitions import Macro, MacroForm, MacroParameter, check_name
from fluvial.stream_apps.declare.sql.grammar import check_syntax, read_type
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token

# These end a body whose semicolon is missing.
NEXT_STATEMENTS = tuple(f"CREATE {word}" for word in ("TABLE", "MATERIALIZED", "VIEW", "MACRO", "FUNCTION", "OR"))
_HINT = "write CREATE MACRO name(a, b := 1) AS a + b, or AS TABLE SELECT …"
_CODE_HINT = f"{_HINT}; for code, use @fluvial.function in a Python file of the declarations"
_ASSIGNMENTS = (":=", "=>")
_SELECT = "SELECT ("


class _ParameterTypes:
    """Reads the types of the parameters of a macro. ``replacements`` has the definitions for the names in them."""

    def __init__(self, named_types: NamedTypes) -> None:
        self._named_types = named_types
        self.replacements: list[Replacement] = []

    def read(self, cursor: Cursor, tokens: Sequence[Token]) -> str:
        replacements = find_named_types(tokens, self._named_types)
        self.replacements += replacements
        return read_type(replace_spans(cursor.text_of(tokens), replacements, tokens[0].start), tokens[0].location)


def read_macro(cursor: Cursor, name: Token, named_types: NamedTypes) -> Macro:
    """Read what follows the name of a macro, up to and including the semicolon."""
    types = _ParameterTypes(named_types)
    _refuse_code(cursor)
    first = cursor.peek()
    forms = [_read_form(cursor, name, types)]
    while cursor.accept(","):
        start = cursor.peek()
        form = _read_form(cursor, name, types)
        if form.is_table != forms[0].is_table:
            start.location.refuse(f"macro {name.name} returns both a table and a value", "write two macros")
        if any(set(form.argument_counts) & set(other.argument_counts) for other in forms):
            problem = f"two forms of macro {name.name} take the same number of arguments"
            start.location.refuse(problem, "give them different names: types do not choose among them here")
        forms.append(form)
    definition = replace_spans(cursor.text_of([first, cursor.peek(-1)]), types.replacements, first.start)
    cursor.expect(";", "end the statement before this with a semicolon")
    return Macro(name.name, tuple(forms), definition, name.location)


def change_texts(macro: Macro, change: Callable[[str], str]) -> Macro:
    """Return a macro with a function applied to all of its SQL."""
    forms = []
    for form in macro.forms:
        parameters = [replace(one, default=one.default and change(one.default)) for one in form.parameters]
        forms.append(replace(form, select=change(form.select), parameters=tuple(parameters)))
    return replace(macro, forms=tuple(forms), definition=change(macro.definition))


def _refuse_code(cursor: Cursor) -> None:
    """Refuse the functions of PostgreSQL and Flink, before their parameters cause another error."""
    distance = 0
    while (token := cursor.peek(distance)).text != ";":
        previous = cursor.peek(distance - 1)
        is_returns = token.word == "RETURNS" and previous.text == ")"
        if is_returns or (token.word == "LANGUAGE" and previous.kind == "string_const"):
            token.location.refuse(f"a function has no {token.word} here: a SQL file never runs code", _CODE_HINT)
        distance += 1


def _read_form(cursor: Cursor, name: Token, types: _ParameterTypes) -> MacroForm:
    parameters = _read_parameters(cursor, types)
    cursor.expect("AS", _CODE_HINT)
    is_table = cursor.accept("TABLE")
    if not is_table and cursor.is_at("SELECT", "FROM", "WITH"):
        cursor.refuse_next("an expression", "write AS TABLE before a query, or put a query of one value in parentheses")
    tokens = cursor.take_until(",", *NEXT_STATEMENTS)
    if not tokens:
        cursor.refuse_next("a query" if is_table else "an expression", _HINT)
    # Only a query in parentheses can be followed by another form.
    if is_table and not (tokens[0].text == "(" and tokens[-1].text == ")" and cursor.is_at(", (")):
        tokens += cursor.take_until(*NEXT_STATEMENTS)
    form = MacroForm(parameters, cursor.text_of(tokens), is_table, tokens[0].location)
    if not is_table:
        form = replace(form, select=f"{_SELECT}{form.select})", location=form.location.before(_SELECT))
    check_syntax(form.select, form.location, f"macro {name.name}")
    return form


def _read_parameters(cursor: Cursor, types: _ParameterTypes) -> tuple[MacroParameter, ...]:
    cursor.expect("(", _CODE_HINT)
    parameters: list[MacroParameter] = []
    while not cursor.accept(")"):
        if parameters:
            cursor.expect(",", _HINT)
        location = cursor.peek().location
        parameter = _read_parameter(cursor, types)
        if any(other.name.lower() == parameter.name.lower() for other in parameters):
            location.refuse(f"there are two parameters {parameter.name}", "rename one")
        if parameters and parameters[-1].default and not parameter.default:
            location.refuse(f"{parameter.name} has no default, but follows a parameter with one", "put it first")
        parameters.append(parameter)
    return tuple(parameters)


def _read_parameter(cursor: Cursor, types: _ParameterTypes) -> MacroParameter:
    name = cursor.take_name(_HINT)
    check_name(name.name, name.location)
    parameter = MacroParameter(name.name)
    if tokens := cursor.take_until(",", ")", "=", "DEFAULT", *_ASSIGNMENTS):
        parameter = replace(parameter, type=types.read(cursor, tokens))
    if cursor.is_at("=", "DEFAULT"):
        cursor.refuse_next('":="', f"write {name.text} := 1")
    if not any(map(cursor.accept, _ASSIGNMENTS)):
        return parameter
    if not (tokens := cursor.take_until(",", ")")):
        cursor.refuse_next("a value", f"write {name.text} := 1")
    default = f"{_SELECT}{cursor.text_of(tokens)})"
    location = tokens[0].location.before(_SELECT)
    check_syntax(default, location, f"the default of {name.name}")
    return replace(parameter, default=default, default_location=location)
