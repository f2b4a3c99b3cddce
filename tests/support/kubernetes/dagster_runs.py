"""Launches a run with the real `K8sRunLauncher`, configured from the values that we ship for Dagster's chart.

That chart is not installed. This module passes the values on as it does: to the launcher, and as the container context
of the code location. The daemon, the webserver and the code server do not run.
"""

import re

import dagster as dg
from dagster._core.code_pointer import ModuleCodePointer
from dagster._core.instance.ref import InstanceRef
from dagster._core.launcher import LaunchRunContext
from dagster._core.origin import JobPythonOrigin, RepositoryPythonOrigin
from dagster._core.storage.dagster_run import DagsterRunStatus

from tests.support.databases import PASSWORD
from tests.support.kubernetes.files import dagster_values

_ACCOUNT = "dagster"


def instance(namespace, postgres, folder, monkeypatch):
    """A Dagster instance in PostgreSQL whose launcher may only create Jobs in the namespace."""
    values = dagster_values()
    launcher = values["runLauncher"]["config"]["k8sRunLauncher"]
    secret, database = values["global"]["postgresqlSecretName"], values["postgresql"]["postgresqlDatabase"]
    namespace.create_secret(secret, {"postgresql-password": PASSWORD})
    monkeypatch.setenv("DAGSTER_PG_PASSWORD", PASSWORD)
    _create_account(namespace)
    login = {"username": "postgres", "password": {"env": "DAGSTER_PG_PASSWORD"}, "db_name": database}
    login["scheme"] = values["postgresql"]["postgresqlScheme"]
    config = {
        "storage": {"postgres": {"postgres_db": {**login, "hostname": "127.0.0.1", "port": postgres.port}}},
        "run_coordinator": values["dagsterDaemon"]["runCoordinator"]["config"]["customRunCoordinator"],
        "compute_logs": {"module": "dagster._core.storage.noop_compute_log_manager", "class": "NoOpComputeLogManager"},
        "telemetry": values["telemetry"],
        "run_launcher": {
            "module": "dagster_k8s",
            "class": values["runLauncher"]["type"],
            "config": {
                "load_incluster_config": False,
                "kubeconfig_file": str(namespace.plane.kubeconfig(namespace.token(_ACCOUNT))),
                "job_namespace": namespace.name,
                "service_account_name": _ACCOUNT,
                "instance_config_map": "dagster-instance",
                "dagster_home": "/opt/dagster/dagster_home",
                "postgres_password_secret": secret,
                "image_pull_policy": launcher["imagePullPolicy"],
                "run_k8s_config": {_snake_case(name): part for name, part in launcher["runK8sConfig"].items()},
            },
        },
    }
    return dg.DagsterInstance.from_ref(InstanceRef.from_dir(str(folder), overrides=config))


def launch(dagster, job, run_config):
    """Launch a run of the code location's job, and return its id."""
    (location,) = dagster_values()["dagster-user-deployments"]["deployments"]
    context = {_snake_case(name): location[name] for name in ("env", "volumes", "volumeMounts", "resources")}
    context["env_secrets"] = [secret["name"] for secret in location["envSecrets"]]
    repository = RepositoryPythonOrigin(
        executable_path="python",
        code_pointer=ModuleCodePointer(location["codeServerArgs"][-1], "defs", None),
        container_image="{repository}:{tag}".format(**location["image"]),
        entry_point=["dagster"],
        container_context={"k8s": context},
    )
    origin = JobPythonOrigin(job.name, repository)
    run = dagster.create_run_for_job(
        job, run_config=run_config, job_code_origin=origin, status=DagsterRunStatus.STARTING
    )
    dagster.run_launcher.launch_run(LaunchRunContext(run, None))
    return run.run_id


def _create_account(namespace):
    named = {"metadata": {"name": _ACCOUNT}}
    namespace.call("POST", "serviceaccounts", named)
    rule = {"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["create"]}
    namespace.call("POST", "roles", {**named, "rules": [rule]})
    subject = {"kind": "ServiceAccount", "name": _ACCOUNT, "namespace": namespace.name}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": _ACCOUNT}
    namespace.call("POST", "rolebindings", {**named, "roleRef": role, "subjects": [subject]})


def _snake_case(name):
    return re.sub("[A-Z]", lambda found: f"_{found[0].lower()}", name)
