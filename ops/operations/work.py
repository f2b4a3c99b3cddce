"""What an operation runs with, whichever front end has begun it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ops.actions.dagster_reload import Reload, reload_local_dagster
from ops.machine.environment import Progress
from pipelines.config.settings import Settings
from pipelines.metastore.membership import require_member
from pipelines.metastore.registry import PipelineDefinition, Registry


@dataclass(frozen=True)
class Work:
    """An operation on a pipeline. It cannot be made on a stranger to the service, or for an unauthenticated pipeline.

    on_reload: gets the outcome if a new revision has made the local stack's Dagster reload its definitions.
    id: the same for every attempt, if another process may continue it.
    run_id: that of the Dagster run which does it, if any.
    """

    settings: Settings
    registry: Registry
    pipeline: str
    on_progress: Progress = lambda _step, _detail: None
    on_reload: Callable[[Reload], None] = lambda _reload: None
    id: str = ""
    run_id: str = ""

    def __post_init__(self) -> None:
        require_member(self.registry.engine)
        if (row := self.registry.find(self.pipeline)) is not None:
            row.require_authenticated()

    def definition(self) -> PipelineDefinition:
        """The pipeline as it is now."""
        return self.registry.pipeline(self.pipeline)

    @contextmanager
    def showing_new_code(self, *, is_overdue: bool = False) -> Iterator[None]:
        """Reload Dagster after the block if it has made a revision, even if a later step has failed."""
        before = self.definition().revision
        try:
            yield
        finally:
            if is_overdue or self.definition().revision != before:
                self.on_reload(reload_local_dagster(self.settings, self.on_progress))
