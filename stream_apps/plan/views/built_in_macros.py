"""The functions that fluvial adds to the expressions of views and readers. A macro or Python function can replace each.

They are DuckDB macros: the sketches for quantiles and distinct counts, and ``hashtags(text)``, which returns the sorted, distinct
hashtags of a text in lower case and without the sign #.
"""

from fluvial.stream_apps.plan.views.sketch_macros import SKETCH_MACROS

# RE2's \w is ASCII only, so these name Unicode's letters, marks and numbers. A hashtag follows no word, and is no part of a
# link or of an entity such as &#39;. But it may follow the variation selector of an emoji, which is a mark.
_BEFORE_TAG = r"(?:^|[^\pL\pM\pN_&/]|[\x{FE0E}\x{FE0F}])"
# These stand inside words: zero-width joiners, as in Persian, and signs of Catalan, Hebrew, Tibetan and Japanese.
_JOINER = r"[\x{200C}\x{200D}\x{B7}\x{5BE}\x{5F3}\x{5F4}\x{F0B}\x{30FB}]"
_TAG = rf"#[\pN_]*\pL(?:{_JOINER}?[\pL\pM\pN_])*"
_NORMAL_TEXT = "nfc_normalize(lower(replace(text, '＃', '#')))"

# By name: the text that follows the name in CREATE MACRO. Each macro comes after those that it calls.
BUILT_IN_MACROS = {
    **SKETCH_MACROS,
    "hashtags": f"(text VARCHAR) AS list_sort(list_distinct(regexp_extract_all({_NORMAL_TEXT}, '{_BEFORE_TAG}({_TAG})', 1)))",
}
CREATE_BUILT_IN_MACROS = "".join(f"CREATE MACRO {name}{definition};" for name, definition in BUILT_IN_MACROS.items())
