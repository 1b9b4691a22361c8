"""The tokens of a SQL text, as DuckDB finds them, and the `Cursor` with which the parsers of this package read them."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NoReturn

import duckdb

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.problems import Problems

MAX_TEXT_CHARACTERS = 10_000_000
MAX_STATEMENT_TOKENS = 100_000
MAX_OPEN_BRACKETS = 250
NESTING_HINT = (
    "use fewer levels: compute parts as columns of a WITH query, or group long chains as in (a + b) + (c + d)"
)
_LENGTH_HINT = "keep long lists and texts in a table, and join that"
_CLOSING = {"(": ")", "[": "]", "{": "}"}
# DuckDB's parser takes these for spaces, but its tokenizer takes them for letters.
_UNICODE_SPACE = re.compile("[\u00a0\u2000-\u200f\u202f\u205f\u2060\u3000\ufeff]")
_TYPOGRAPHIC_QUOTE = re.compile("[\u2018-\u201f]")
_NAME_IN_BACKTICKS = re.compile(rb'`[^`"\n]+`')
_QUOTE_HINT = "quote a text as 'text', and a name as \"name\""


@dataclass(frozen=True, slots=True)
class Token:
    """A word, literal or operator. ``kind`` is DuckDB's name for it, and ``start`` its index in the text."""

    kind: str
    text: str
    start: int
    location: Location

    @property
    def word(self) -> str:
        """Its text in upper case. Quotes remain, so a quoted name equals no keyword."""
        return self.text.upper()

    @property
    def name(self) -> str:
        """The name that it stands for."""
        return self.text[1:-1].replace('""', '"') if self.text.startswith('"') else self.text


def tokenize(text: str, location: Location) -> list[Token]:
    """Return the tokens without comments, and then a semicolon. The text begins at ``location``.

    Raises:
        PipelineError: a quote or comment is not closed, or has the wrong characters; or the text exceeds a limit.
    """
    if len(text) > MAX_TEXT_CHARACTERS:
        location.after(text[:MAX_TEXT_CHARACTERS]).refuse(
            f"the SQL is too large: it has more than {MAX_TEXT_CHARACTERS:,} characters", _LENGTH_HINT
        )
    if "\0" in text:
        location.after(text.partition("\0")[0]).refuse("a null character", "save the file as UTF-8")
    # The added semicolon is a token of its own, unless a quote or comment is still open.
    text += "\n;"
    encoded = _UNICODE_SPACE.sub(" ", text).encode()
    marks = duckdb.tokenize(encoded.decode())
    start = len(encoded[: marks[0][0]].decode())
    location = location.after(text[:start])
    tokens = []
    statement_tokens = 0
    open_brackets = 0
    for (offset, kind), end in zip(marks, [*(offset for offset, _ in marks[1:]), len(encoded)], strict=True):
        piece = encoded[offset:end].decode()
        token = Token(kind.name, text[start : start + len(piece.rstrip())], start, location)
        _check_quotes(token)
        statement_tokens = 0 if token.text == ";" else statement_tokens + (token.kind != "comment")
        open_brackets += (token.text in _CLOSING) - (token.text in _CLOSING.values())
        _check_size(token, statement_tokens, open_brackets)
        tokens.append(token)
        start += len(piece)
        location = location.after(piece)
    if tokens[-1].text != ";":
        _refuse_unclosed(tokens)
    return [token for token in tokens if token.kind != "comment"]


def replace_backticks(text: str) -> str:
    """Return SQL with "name" for MySQL's `name`, except in texts and comments. All positions stay."""
    if "`" not in text or len(text) > MAX_TEXT_CHARACTERS:
        return text
    encoded = bytearray(text.encode())
    for offset, _ in duckdb.tokenize(text):
        if name := _NAME_IN_BACKTICKS.match(encoded, offset):
            encoded[offset] = encoded[name.end() - 1] = ord('"')
    return encoded.decode()


def _check_size(token: Token, statement_tokens: int, open_brackets: int) -> None:
    if statement_tokens > MAX_STATEMENT_TOKENS:
        problem = f"the statement is too large: it has more than {MAX_STATEMENT_TOKENS:,} words and symbols"
        token.location.refuse(problem, _LENGTH_HINT)
    if open_brackets > MAX_OPEN_BRACKETS:
        problem = f"the statement is nested too deeply: more than {MAX_OPEN_BRACKETS} brackets are open"
        token.location.refuse(problem, NESTING_HINT)


def _check_quotes(token: Token) -> None:
    if token.kind in ("comment", "string_const") or token.text.startswith('"'):
        return
    if "`" in token.text or _TYPOGRAPHIC_QUOTE.search(token.text):
        token.location.refuse(f"{token.text} has quotes that SQL does not know", _QUOTE_HINT)


def _refuse_unclosed(tokens: Sequence[Token]) -> NoReturn:
    if tokens[-1].kind == "comment":
        tokens[-1].location.refuse("this comment is not closed", "end it with */")
    # After a missing quote, all others pair up wrongly. The first pair that spans lines is nearest to it.
    first = next(token for token in tokens if token.kind != "comment" and "\n" in token.text)
    first.location.refuse("a quote in this line is not closed", f"{_QUOTE_HINT}; double a quote inside of them")


class Cursor:
    """Reads tokens from left to right. It never moves beyond the last one, which `tokenize` has added."""

    def __init__(self, text: str, location: Location) -> None:
        self._text = text
        self._tokens = tokenize(text, location)
        self._index = 0
        #: The mistakes after which reading has continued.
        self.problems = Problems()

    @property
    def is_at_end(self) -> bool:
        """Whether all of the text has been read."""
        return self._index == len(self._tokens) - 1

    def peek(self, distance: int = 0) -> Token:
        """Return the next token, or one that is further ahead."""
        return self._tokens[min(self._index + distance, len(self._tokens) - 1)]

    def take(self) -> Token:
        """Read the next token."""
        token = self.peek()
        if not self.is_at_end:
            self._index += 1
        return token

    def is_at(self, *phrases: str) -> bool:
        """Return whether one of the phrases comes next. Each is words in upper case, with spaces between them."""
        return any(
            all(self.peek(distance).word == word for distance, word in enumerate(phrase.split())) for phrase in phrases
        )

    def accept(self, phrase: str) -> bool:
        """Read a phrase if it comes next, and return whether it did."""
        if not self.is_at(phrase):
            return False
        for _ in phrase.split():
            self.take()
        return True

    def expect(self, phrase: str, hint: str) -> None:
        """Read a phrase, or raise a `PipelineError`."""
        if not self.accept(phrase):
            self.refuse_next(f'"{phrase}"', hint)

    def take_name(self, hint: str) -> Token:
        """Read a name, or raise a `PipelineError`."""
        if self.peek().kind not in ("identifier", "keyword") or not self.peek().name:
            self.refuse_next("a name", hint)
        return self.take()

    def take_path(self, hint: str) -> list[Token]:
        """Read names with dots between them, or raise a `PipelineError`."""
        names = [self.take_name(hint)]
        while self.accept("."):
            names.append(self.take_name(hint))
        return names

    def take_parenthesized(self, hint: str) -> list[Token]:
        """Read parentheses and return the tokens in them, or raise a `PipelineError`."""
        self.expect("(", hint)
        tokens = self.take_until(")")
        if not tokens:
            self.refuse_next("an expression", hint)
        self.expect(")", hint)
        return tokens

    @contextmanager
    def recover(self, *phrases: str) -> Iterator[list[Token]]:
        """If a block raises a `PipelineError`, add that to ``problems``, and go on at one of the phrases or a semicolon.

        The yielded list then gets the skipped tokens, from the start of the block.
        """
        start = self._index
        skipped: list[Token] = []
        try:
            yield skipped
        except PipelineError as error:
            self.problems.add(error)
            self._index = start
            if self.is_at("CREATE"):
                self.take()
            with suppress(PipelineError):
                self.take_until(*phrases)
            skipped += self._tokens[start : self._index]

    def take_until(self, *phrases: str) -> list[Token]:
        """Read up to one of the phrases outside of brackets, or to the end of the statement."""
        tokens = []
        brackets: list[Token] = []
        while not self.is_at(";") and (brackets or not self.is_at(*phrases)):
            token = self.take()
            tokens.append(token)
            if token.text in _CLOSING:
                brackets.append(token)
            elif brackets and token.text == _CLOSING[brackets[-1].text]:
                brackets.pop()
        if brackets:
            bracket = brackets[-1]
            bracket.location.refuse(f'this "{bracket.text}" is not closed', f'add "{_CLOSING[bracket.text]}"')
        return tokens

    def text_of(self, tokens: Sequence[Token]) -> str:
        """Return the text from the first of some tokens to the last, as it was written."""
        return self._text[tokens[0].start : tokens[-1].start + len(tokens[-1].text)]

    def refuse_next(self, expected: str, hint: str) -> NoReturn:
        """Raise a `PipelineError` that says what should have come next."""
        if self.is_at_end:
            last = self.peek(-1)
            last.location.after(last.text).refuse(f"expected {expected}, but the text ends", hint)
        self.peek().location.refuse(f"expected {expected}, not {self.peek().text}", hint)
