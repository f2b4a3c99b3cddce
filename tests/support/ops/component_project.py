"""A user's Dagster project with the component. It imports only Dagster, so any environment with the client can use it."""

import importlib
import sys
import uuid
from pathlib import Path

import dagster as dg

RANGE = ("dagster/asset_partition_range_start", "dagster/asset_partition_range_end")


class Project:
    """A `dg` project in `folder`. `attributes` are added to its `defs.yaml`, and `code` is a module beside it."""

    def __init__(
        self, folder, url, instance, attributes="", code="", component="rollforward.dagster.RollforwardComponent"
    ):
        self.folder, self.instance, self._module = Path(folder), instance, f"project_{uuid.uuid4().hex}"
        self._defs = self.folder / self._module / "defs"
        (self._defs / "streaming").mkdir(parents=True)
        (self._defs / "__init__.py").touch()
        (self._defs / "own.py").write_text(code)
        settings = f'[tool.dg]\ndirectory_type = "project"\n[tool.dg.project]\nroot_module = "{self._module}"\n'
        (self.folder / "pyproject.toml").write_text(settings)
        self._yaml = (
            f"type: {component.format(module=self._module)}\nattributes:\n  url: <url>\n"
            f'  token: "{{{{ env.ROLLFORWARD_API_TOKEN }}}}"\n{attributes}'
        )
        self.cursors, self._run_keys = {}, set()
        self.load(url)

    def load(self, url):
        """Load the definitions, as a code server does."""
        (self._defs / "streaming" / "defs.yaml").write_text(self._yaml.replace("<url>", url))
        sys.path.insert(0, str(self.folder))
        try:
            importlib.invalidate_caches()
            self.definitions = dg.load_from_defs_folder(path_within_project=self.folder)
        finally:
            sys.path.remove(str(self.folder))
        self.repository = self.definitions.get_repository_def()
        self.repository.load_all_definitions()
        self.specs = {spec.key.to_user_string(): spec for spec in self.definitions.resolve_all_asset_specs()}

    def tick(self, sensor="observe_pipelines"):
        """Evaluate a sensor, and store its events as the daemon does. Returns the result."""
        context = dg.build_sensor_context(
            instance=self.instance, cursor=self.cursors.get(sensor), repository_def=self.repository
        )
        result = self.repository.get_sensor_def(f"rollforward_{sensor}").evaluate_tick(context)
        for event in result.asset_events:
            self.instance.report_runless_asset_event(event)
        self.cursors[sensor] = result.cursor
        return result

    def requests(self, sensor):
        """Evaluate a sensor, and return its requests without the run keys that it has requested before."""
        new = [request for request in self.tick(sensor).run_requests if request.run_key not in self._run_keys]
        self._run_keys.update(request.run_key for request in new)
        return new

    def launch(self, request):
        """Execute a sensor's request, which must succeed. Returns Rollforward's tags of the run, without their prefix."""
        job = self.repository.get_job(request.job_name)
        result = job.execute_in_process(request.run_config, self.instance, tags=request.tags, raise_on_error=False)
        assert result.success, self.log(result) + failure(result)
        tags = self.instance.get_run_by_id(result.run_id).tags
        return {name.removeprefix("rollforward/"): value for name, value in tags.items()}

    def materialize(self, asset, partitions=(), **ops):
        """Materialize an asset with its checks. `ops` are run configurations by op."""
        return self.repository.get_implicit_global_asset_job_def().execute_in_process(
            {"ops": {op: {"config": config} for op, config in ops.items()}},
            self.instance,
            asset_selection=[dg.AssetKey.from_user_string(asset)],
            tags=dict(zip(RANGE, partitions, strict=False)),
            raise_on_error=False,
        )

    def run(self, job, **ops):
        """Run a job. `ops` are run configurations by op."""
        config = {"ops": {op: {"config": each} for op, each in ops.items()}}
        return self.repository.get_job(f"rollforward_{job}").execute_in_process(
            config, self.instance, raise_on_error=False
        )

    def shown(self, asset):
        """The metadata of the asset's latest materialization; empty if it has none."""
        entry = self.instance.get_latest_materialization_event(dg.AssetKey.from_user_string(asset))
        return {label: each.value for label, each in entry.asset_materialization.metadata.items()} if entry else {}

    def check(self, asset, name):
        """The check's latest result."""
        key = dg.AssetCheckKey(dg.AssetKey.from_user_string(asset), name)
        return self.instance.event_log_storage.get_asset_check_summary_records([key])[
            key
        ].last_check_execution_record.evaluation

    def log(self, result):
        """The messages of a run."""
        return "\n".join(entry.user_message for entry in self.instance.all_logs(result.run_id))


def failure(result):
    """The description of a run's failure; None if it succeeded."""
    for event in result.get_step_failure_events():
        data = event.step_failure_data
        return data.user_failure_data.description if data.user_failure_data else data.error_display_string
    return None
