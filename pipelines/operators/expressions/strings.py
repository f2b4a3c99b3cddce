"""String functions with Spark's results."""

from __future__ import annotations

import re
from functools import cache

import pyarrow as pa
import pyarrow.compute as pc

from pipelines.operators.expressions.values import Values, constant, require
from pipelines.plan.expressions import BLANKS

_LIKE_PART = re.compile(r"\\[%_\\]|.", re.DOTALL)


def _require_text(*values: Values) -> None:
    require(all(each.type == pa.string() for each in values))


def _code_point(character: str) -> str:
    """The character in a regular expression."""
    return f"\\x{{{ord(character):x}}}"


@cache
def _special_casing(case: str) -> str:
    """A pattern for the characters that map to several, or whose mapping depends on their neighbours."""
    # Unicode has none of them beyond the first 65,536 code points.
    several = [each for each in map(chr, range(0x80, 0x10000)) if len(getattr(each, case)()) > 1]
    return f"[{''.join(map(_code_point, [*several, 'Σ']))}]"


def recase(case: str, texts: pa.Array) -> pa.Array:
    """`upper` or `lower`. Arrow maps one character to one, so Python first maps the rows that need more."""
    _require_text(texts)
    if not pc.string_is_ascii(texts).false_count:
        return pc.call_function(f"ascii_{case}", [texts])
    special = pc.match_substring_regex(texts, _special_casing(case)).fill_null(False)
    if special.true_count:
        mapped = pa.array([getattr(text, case)() for text in texts.filter(special).to_pylist()], pa.string())
        texts = pc.replace_with_mask(texts, special, mapped)
    return pc.call_function(f"utf8_{case}", [texts])


def trim(texts: Values) -> Values:
    """Without spaces and control characters at either end."""
    _require_text(texts)
    return pc.ascii_trim(texts, BLANKS)


def length(values: Values) -> Values:
    """In characters, or in bytes."""
    require(values.type in (pa.string(), pa.binary()))
    return pc.utf8_length(values) if values.type == pa.string() else pc.binary_length(values)


def substring(texts: Values, position: Values, count: Values | None = None) -> Values:
    """From a constant position that is not negative; 0 is the same as 1."""
    _require_text(texts)
    require(constant(position) >= 0)
    start = max(constant(position) - 1, 0)
    return pc.utf8_slice_codeunits(texts, start, None if count is None else start + max(constant(count), 0))


def suffix(texts: Values, position: Values) -> Values:
    """From a constant negative position."""
    _require_text(texts)
    return pc.utf8_slice_codeunits(texts, constant(position))


def concat(*texts: Values) -> Values:
    """Null if any part is."""
    _require_text(*texts)
    return pc.binary_join_element_wise(*texts, "")


def concat_ws(separator: Values, *texts: Values) -> Values:
    """Skips null parts."""
    _require_text(separator, *texts)
    mark = constant(separator)
    # Arrow's own skipping loses the rows in which every part is null.
    parts = [concat(separator, text) for text in texts] if mark else texts
    joined = pc.binary_join_element_wise(*parts, "", null_handling="replace")
    return pc.utf8_slice_codeunits(joined, len(mark)) if mark else joined


def replace(texts: Values, old: Values, new: Values) -> Values:
    """Of constant texts."""
    _require_text(texts, old, new)
    pattern, replacement = constant(old), constant(new)
    return pc.replace_substring(texts, pattern, replacement) if pattern else texts


def like(texts: Values, pattern: Values) -> Values:
    """With a constant pattern whose escape character is the backslash."""
    _require_text(texts, pattern)
    parts = _LIKE_PART.findall(constant(pattern))
    require("\\" not in parts)
    regex = "".join({"%": ".*", "_": "."}.get(part) or _code_point(part[-1]) for part in parts)
    return pc.match_substring_regex(texts, f"(?s)^{regex}$")
