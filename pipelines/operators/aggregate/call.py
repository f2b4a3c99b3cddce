"""The view of a SQL aggregate call that `Aggregator.plan` gets. The SQL planner implements these protocols."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from pipelines.plan.types import SqlType


class Argument(Protocol):
    """An expression over the source's rows."""

    @property
    def text(self) -> str:
        """The expression in Spark SQL."""

    @property
    def type(self) -> SqlType:
        """The expression's SQL type."""

    @property
    def at(self) -> int:
        """The expression's character offset in the statement."""

    def cast(self, to: SqlType) -> str:
        """The expression in Spark SQL, cast to the type `to`."""


@dataclass(frozen=True)
class Result:
    """Spark SQL over the results of a plan's aggregates, and its type."""

    text: str
    type: SqlType


class AggregateCall(Protocol):
    """One call of an aggregate function. Arguments count from 0. Its errors point to their place in the statement."""

    @property
    def arity(self) -> int:
        """How many arguments it has."""

    @property
    def takes_all_rows(self) -> bool:
        """Whether its argument is `*`, or it has none."""

    def require_count(self, count: int) -> None:
        """Reject any other number of arguments."""

    def value(self, index: int) -> Argument:
        """One argument."""

    def only(self) -> Argument:
        """The argument of a function that takes exactly one."""

    def values(self) -> list[Argument]:
        """All arguments of a function that takes at least one."""

    def typed(self, argument: Argument) -> Argument:
        """Return the argument, or raise a validation error if it is an untyped NULL."""

    def is_number(self, index: int) -> bool:
        """Whether there is such an argument, and it is a numeric literal."""

    def count(self, index: int) -> int:
        """An argument that says how many values to keep."""

    def flag(self, index: int, hint: str) -> bool:
        """An argument that must be the literal true or false."""

    def wrong_type(self, argument: Argument, wanted: str, hint: str | None = "use CAST") -> Exception:
        """The error for an argument that is not what is `wanted`, such as "a number"."""

    def too_many(self, index: int, wanted: str) -> Exception:
        """The error for the first surplus argument. `wanted` says how many the function takes."""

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
    ) -> Result:
        """Add an aggregate to the plan, and return its result.

        `kept` becomes `Aggregate.type`. `function` is this call's own unless it is given. An `argument` that is plain
        text has the type `argument_type`, by default `kept`.
        """
