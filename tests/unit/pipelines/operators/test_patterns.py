"""Java patterns are refused unless RE2 gives them the same meaning."""

import pytest

from pipelines.operators.expressions.patterns import translated
from pipelines.operators.expressions.values import Unsupported

DIFFERENT = [
    r"\bx",
    r"(a)\1",
    "(?i)a",
    "(?=a)",
    "a*+",
    "(ab)*",
    "(a|)?",
    "[a-z&&[^b]]",
    "[a[b]]",
    r"\p{L}",
    r"\Qa\E",
    "\U0001f600",
]
MALFORMED = ["(a", "a)", "[a", "[]", "[b-a]", "*a", "a{2,1}", "a{", "a\\"]


@pytest.mark.parametrize("java", DIFFERENT + MALFORMED)
def test_a_pattern_without_an_equivalent_is_refused(java):
    with pytest.raises(Unsupported):
        translated(java)


@pytest.mark.parametrize(("java", "expected"), [("a*", True), ("a|", True), ("(a)?b{0,2}", True), ("^a?b", False)])
def test_a_pattern_knows_whether_it_can_match_nothing(java, expected):
    assert translated(java).may_be_empty == expected
