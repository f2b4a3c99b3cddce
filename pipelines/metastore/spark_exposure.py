"""Rejects a deploy whose drivers would send the service's Kafka secrets across an unencrypted Spark cluster.

Only new code is rejected. Deployed pipelines start, restart, rewind and revert as before.
"""

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from pipelines.config.settings import Settings
from pipelines.metastore.agents import AgentRow, read_agents
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.statement import DEPLOY, DEPLOY_JOB, SQL, Statement
from pipelines.metastore.validate import find_body
from pipelines.spark.exposure import exposed_secrets
from statestore.errors import InvalidConfig

HINT = (
    "turn on Spark's encryption in the setting spark_conf (spark.authenticate with its secret, and "
    "spark.network.crypto.enabled) and on the cluster, or accept this with the setting allow_unencrypted_spark = true"
)


def exposed_by_drivers(settings: Settings, database: Engine | Connection) -> list[str]:
    """The names of the exposed Kafka settings. Drivers get their agent's settings, which may differ from these."""
    if settings.allow_unencrypted_spark:
        return []
    with Session(database) as session:
        agents = read_agents(session, AgentRow.group_name == settings.agent).values() if settings.agent else ()
        # An agent that is gone for good keeps its row.
        current = [agent for agent in agents if agent.is_running] or agents
        reports = [agent.exposed_secrets for agent in current if agent.exposed_secrets is not None]
    return sorted({name for report in reports for name in report}) if reports else exposed_secrets(settings)


def require_unexposed(settings: Settings, database: Engine | Connection) -> None:
    """Raise `InvalidConfig` if drivers would expose a secret."""
    if names := exposed_by_drivers(settings, database):
        message = "the service's Kafka credentials would cross the Spark cluster unencrypted"
        raise InvalidConfig(message, settings=", ".join(names), hint=HINT)


def require_private_deploy(statement: Statement, snapshot: Snapshot, settings: Settings) -> None:
    """Raise as `require_unexposed` does, if the statement deploys new code."""
    if _has_new_code(statement, snapshot):
        require_unexposed(settings, snapshot.connection)


def _has_new_code(statement: Statement, snapshot: Snapshot) -> bool:
    if statement.kind == SQL:
        # Only a command with SQL should wait for its parser to load.
        from pipelines.sql.parser.statements import parse_statement
        from pipelines.sql.parser.tree import CreateAs, InsertSelect

        return isinstance(parse_statement(statement.text).statement, CreateAs | InsertSelect)
    if statement.kind not in (DEPLOY, DEPLOY_JOB) or statement.reverts_to is not None:
        return False
    deployed = find_body(snapshot, statement.pipeline)
    if deployed is None:
        return True
    if not statement.replaces:
        return False
    if statement.job is None:
        return statement.text != deployed["sql"]
    return "script" not in deployed or statement.job.script["code"] != deployed["script"]["code"]
