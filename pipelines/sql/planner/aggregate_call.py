"""One call of an aggregate function, as the function's `Aggregator.plan` sees it."""

from __future__ import annotations

from collections.abc import Callable

from pipelines.plan import Aggregate
from pipelines.sql.codes import Code
from pipelines.sql.error import reject
from pipelines.sql.expressions.trees import (
    sealed,
)
from pipelines.sql.functions.registry import Value, column_value, untyped, wrong_count
from pipelines.sql.parser.nodes import Call, Node, Number, Star, unwrapped
from pipelines.sql.types import NULL, SqlType


class AggregateCall:
    """`row_value` compiles an argument over the source's rows. `shared` adds an aggregate to the plan and names it."""

    def __init__(
        self, node: Call, row_value: Callable[[Node], Value], shared: Callable[[Aggregate], Aggregate]
    ) -> None:
        self.name, self.at, self.nodes = node.function, node.at, node.arguments
        self._row_value, self._shared = row_value, shared
        # The arguments compiled so far, and the results of `state`. Plain text is made from these.
        self._arguments: list[str] = []
        self.results: list[str] = []

    @property
    def takes_all_rows(self) -> bool:
        """Whether its argument is `*`, or it has none."""
        return len(self.nodes) <= 1 and all(isinstance(node, Star) for node in self.nodes)

    def require_count(self, count: int) -> None:
        """Reject any other number of arguments."""
        if len(self.nodes) != count:
            raise wrong_count(self.name, self.at, wanted=str(count), given=len(self.nodes))

    def value(self, index: int) -> Value:
        """One argument, over the source's rows."""
        node = self.nodes[index]
        if isinstance(node, Star):
            hint = "pass a column; only COUNT takes *"
            raise reject(Code.WRONG_ARGUMENT_TYPE, node.at, f"{self.name} does not take *", hint)
        value = self._row_value(node)
        self._arguments.append(value.text)
        return value

    def only(self) -> Value:
        """The argument of a function that takes exactly one."""
        self.require_count(1)
        return self.value(0)

    def values(self) -> list[Value]:
        """All arguments of a function that takes at least one."""
        return [self.value(index) for index in range(len(self.nodes))] or [self.only()]

    def count(self, index: int) -> int:
        """An argument that says how many values to keep."""
        node = self.nodes[index]
        bare = unwrapped(node)
        if not isinstance(bare, Number) or not bare.text.isdecimal() or int(bare.text) < 1:
            message = "the number of values to keep must be an integer literal of at least 1"
            raise reject(Code.INVALID_ARGUMENT, node.at, message)
        return int(bare.text)

    def state(
        self,
        argument: str | None,
        kept: SqlType,
        result: SqlType,
        function: str = "",
        *,
        most: int | None = None,
        nulls: bool = False,
        argument_type: SqlType | None = None,
    ) -> Value:
        """Add an aggregate to the plan, and return its result.

        `kept` becomes `Aggregate.type`. `function` is this call's own unless it is given. An `argument` that is plain
        text has the type `argument_type`, by default `kept`.
        """
        if argument is not None:
            argument = sealed(argument, argument_type or kept, self._arguments, self.name)
        named = self._shared(Aggregate("", function or self.name.lower(), argument, kept.spark, most, nulls))
        value = column_value(named.name, result, self.at)
        self.results.append(value.text)
        return value


def require_typed(name: str, argument: Value) -> Value:
    """The argument, unless it is a bare NULL."""
    if argument.type == NULL:
        raise untyped(argument.at, f"{name} of NULL")
    return argument
