"""`acls`: print the minimum Kafka permissions that pipelines need."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli.context import settings_of_here
from ops.cli.options import Json
from ops.machine.registry import registry_of
from ops.terminal.output import answer, note, say

if TYPE_CHECKING:
    from pipelines.config.settings import Settings


def register(app: typer.Typer) -> None:
    """Add the `acls` command to the CLI."""
    app.command(
        epilog="[bold]rollforward acls orders --source clicks --user shop --command-config admin.properties | sh[/]\n\nRun this before the first deploy."
    )(acls)


def acls(
    pipelines: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PIPELINE]...", help="Pipelines to cover, deployed or not. Default: all deployed."),
    ] = None,
    source: Annotated[
        list[str] | None, typer.Option(help="A source topic of a pipeline that is not deployed yet. Repeatable.")
    ] = None,
    result: Annotated[
        list[str] | None,
        typer.Option(
            help="A topic that a pipeline may write and delete, such as a result topic of one that is not deployed yet. Repeatable."
        ),
    ] = None,
    foreach_batch: Annotated[
        bool,
        typer.Option(
            "--foreach-batch",
            help="A script that is not deployed yet writes to Kafka inside foreachBatch. Name its topics with --result.",
        ),
    ] = False,
    user: Annotated[str, typer.Option(help="The Kafka user that gets the permissions.")] = "rollforward",
    command_config: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A properties file with an administrator's login, for Kafka's tools."),
    ] = None,
    json: Json = False,
) -> None:
    """Print the kafka-acls.sh commands that grant the permissions that pipelines need.

    They include Delete on every topic with a pipeline's prefix.
    So it fails if someone else's topic has that prefix. The printed commands check that again as the administrator.
    """
    from ops.actions.access import PrefixCheck, accesses
    from pipelines.config import names
    from pipelines.metastore.deploy import deployed_stages
    from pipelines.metastore.pipeline_body import all_entries, empty_body
    from pipelines.metastore.projection import Snapshot
    from pipelines.metastore.validate import find_body
    from pipelines.scripts.deployment.definition import Script
    from pipelines.tables.write_terms import PER_WRITE

    settings = settings_of_here()
    sources, results = set(source or ()), set(result or ())
    own, written = list[str](), set[str]()
    visible = _visible_topics(settings, is_checked_later=not json)
    # Before a first deploy, this user may not read the command log yet, and the brokers would log the attempt.
    is_described = bool(pipelines and source) and names.command_topic(settings.service) not in visible
    with (
        registry_of(settings, refreshes=not is_described, reads_only=True) as registry,
        registry.engine.connect() as connection,
    ):
        covered = [names.require_name(name, "pipeline") for name in pipelines or registry.pipeline_names()]
        for name in covered:
            row, stages = registry.find(name), []
            if row is not None:
                sources |= {str(entry["topic"]) for entry in row.sources}
                # A query that a replacement has removed keeps its topics.
                entries = all_entries(find_body(Snapshot(connection), name) or empty_body())
                stages = [each.stage for each in deployed_stages(replace(row, queries=entries))]
                queries = Script.from_json(row.script).queries if row.script else ()
                results |= {each.stage.output.topic for each in deployed_stages(row)} - {""}
                foreach_batch |= any(query.guarantee == PER_WRITE for query in queries)
                written |= {stage.output.topic for stage in stages} | {query.topic for query in queries}
            own += names.own_topic_globs(settings.service, name, (stage.name for stage in stages))
    check = PrefixCheck(covered, own, (results | written) - {""})
    check.require_no_other(visible | sources)
    found = accesses(settings.service, covered, sources, results, callbacks=foreach_batch)
    if json:
        answer([asdict(access) for access in found])
        return
    servers = settings.bootstrap_servers or "HOST:9092"
    commands = [
        f"# {access.why}\n{access.command(user, servers=servers, command_config=command_config)}" for access in found
    ]
    if covered:
        guard = check.command(servers=servers, command_config=command_config)
        commands.insert(0, f"# grant nothing if someone else's topic has a pipeline's prefix\n{guard}")
    # A shell stops at the first command that fails, and exits with its code.
    say(" &&\n".join(commands))


def _visible_topics(settings: Settings, *, is_checked_later: bool) -> set[str]:
    """The topics that Kafka shows this user. Without an answer there are none if `is_checked_later`; else it raises."""
    from pipelines.metastore.embedded import with_short_timeout
    from statestore.errors import RollforwardError
    from statestore.kafka.admin import Admin

    if not settings.bootstrap_servers:
        return set()
    try:
        return set(Admin(with_short_timeout(settings).kafka_config()).topics())
    except RollforwardError as error:
        if not is_checked_later:
            raise
        note(f"Only the printed commands check the prefixes, because Kafka did not list its topics: {error.message}")
        return set()
