"""The parts of the nightly tier, which has every test that CI leaves out, and those of the release check.

Named parts select their tests. The remaining tests of each file are one more part.
"""

import re
import sys
from collections import defaultdict
from dataclasses import dataclass, replace

from tests import ROOT

# The named parts that a release must pass, besides CI.
RELEASE_CHECK = (
    *("prerelease", "failpoints-servers", "failpoints-driver", "simulation", "upgrade"),
    *("spark-4.1", "spark-4.3", "production", "matrix-script", "installed-demo"),
)
RELEASE_SEED = 7
# A need is the name of a program on PATH, or this.
ROOT_USER = "root"
_INSTALLED = "tests/integration/installed"
_UNDO_TABLE = "docs/reference/rewind.md"
_INSTALLED_DEMO = "tests/release/ops/test_installed_demo.py"
_DEMO_TESTS = (
    "test_the_demo_counts_every_flight_once_on_the_bundled_java",
    "test_the_demos_output_fits_on_a_screen_and_names_what_it_changed",
    "test_every_dagster_run_succeeds",
)
# These need Spark 4.1, so `versions/test_iceberg.py` runs them in that environment.
ICEBERG = "tests/release/iceberg"
_FAILPOINTS = "tests/integration/crash/test_failpoints.py"
_RESCALE_KILLS = "tests/integration/pipelines/admin/test_rescale_kills.py"
_STANDBY_KILLS = (
    "tests/release/cluster/test_standby_hosts.py::test_results_are_exact_when_the_owner_the_standby_or_both_are_killed"
)
_VERSIONS = "tests/release/versions"
_ICEBERG_KILLS = f"{_VERSIONS}/test_iceberg.py::test_icebergs_tests_pass_on_spark_4_1[kills]"
# Its last test checks what the others have done, so its own part runs the whole file.
REHEARSAL = "tests/release/production/test_rehearsal.py"
_SHORT_REHEARSAL = (
    "test_the_installation_is_healthy_on_the_tested_spark",
    "TestJobsOnSpark",
    "test_a_full_disk_heals_when_it_has_room",
    "test_results_keep_coming_without_the_database_and_s3",
    "test_the_printed_acls_and_the_s3_policy_suffice",
    "test_a_withdrawn_acl_is_named",
    "test_the_totals_are_exact_and_no_log_has_a_secret",
)
_RUN_IN_ENVIRONMENTS = ("tests/integration", "tests/unit/pipelines/formats")
_PYTEST = (sys.executable, "-m", "pytest", "-m", "full or slow", "--timeout", "3600")

# Left to the whole matrices: each restarts the driver twice, and resembles a fault below.
SLOW_FAULTS = ("zombie-driver-alone", "zombie-jvm", "zombie-worker", "second-driver")
# Each other kind of fault once, by the options of the workload that meets it. With --small, settings are the defaults.
MATRIX = {
    "sql": (
        ("--small",),
        "zombie-server stop-driver graceful-stop network-silent disk-full home-full deleted-records",
    ),
    "script": (
        ("--small", "--script"),
        "kill-driver kill-server delete-stores broker-away-10s sleep-of-everything",
    ),
    "joins": (
        ("--small", "--joins"),
        "kill-between-stages server-dies-behind-a-staged-attempt stop-server zombie-driver delete-both kill-broker "
        "network-cut network-away-1s",
    ),
    # These faults test little unless Spark computes the batches.
    "spark": (
        (),
        "kill-jvm kill-worker stop-jvm stop-worker retried-attempts duplicated-attempts other-cores delete-spark-folder",
    ),
}


@dataclass(frozen=True)
class Part:
    """`paths` are the tests or folders that the command runs. `reads` are other paths on which its result depends."""

    name: str
    command: tuple[str, ...]
    paths: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()


def release_parts():
    """The steps of CI first, since they are the quickest to find a fault."""
    by_name = {part.name: part for part in named_parts()}
    return [*ci_parts(), *(by_name[name] for name in RELEASE_CHECK)]


def named_parts():
    prerelease = Part("prerelease", _make("test-prerelease"), ("tests/integration",), reads=(_UNDO_TABLE,))
    return [prerelease, *_named_tests(), *_short_matrices()]


def ci_parts():
    """The targets that `.ci/run` makes."""
    _setup, *targets = " ".join(re.findall(r"^steps ([a-z -]+)", (ROOT / ".ci" / "run").read_text(), re.M)).split()
    files = {
        "lint": {"reads": ("tests",)},
        "types": {},
        "test": {"paths": ("tests/unit",)},
        "test-integration": {"paths": ("tests/journeys", "tests/integration"), "reads": (_UNDO_TABLE,)},
        # The wheel has the runbooks.
        "test-installed": {"paths": (_INSTALLED,), "reads": ("docs/runbooks",)},
    }
    return [Part(target, _make(target), **files[target]) for target in targets]


def _named_tests():
    return [
        _in_parallel(
            "failpoints-servers",
            f"{_FAILPOINTS}::test_killed_server_or_worker_at_every_step_changes_nothing[servers]",
            f"{_FAILPOINTS}::test_killed_server_or_worker_at_every_step_changes_nothing[sparks]",
            f"{_FAILPOINTS}::test_a_broken_commit_is_noticed",
        ),
        _in_parallel(
            "failpoints-driver",
            f"{_FAILPOINTS}::test_killed_driver_at_a_step_changes_nothing",
            f"{_FAILPOINTS}::test_a_kill_while_the_driver_computes_a_batch_changes_nothing",
            f"{_FAILPOINTS}::test_a_small_batch_that_crashed_two_drivers_runs_in_spark",
            f"{_RESCALE_KILLS}::test_a_rescale_that_was_killed_before_its_switch_finishes_when_repeated",
        ),
        _in_parallel(
            "scripts",
            "tests/integration/pipelines/scripts/test_oracle.py",
            "tests/integration/differential/test_backlogs.py",
            "tests/integration/pipelines/compare/test_command.py",
            by_file=True,
        ),
        _tests("simulation", "tests/integration/test_simulation.py::test_a_pool_with_standbys_is_exact_through_faults"),
        replace(
            _in_parallel("upgrade", "tests/integration/upgrade", "tests/release/upgrade", by_file=True),
            needs=("systemd-analyze",),
            reads=("docs/guides/upgrade.md",),
        ),
        _tests("installed-demo", *(f"{_INSTALLED_DEMO}::{test}[wheel]" for test in _DEMO_TESTS)),
        _tests("turns", "tests/release/pipelines/delivery/test_turns.py"),
        _tests("export", "tests/release/pipelines/scripts/test_export_state.py"),
        _in_parallel("interop", "tests/release/interop", by_file=True),
        _tests(
            "cluster", "tests/release/cluster/test_cluster.py::test_tasks_of_a_lost_server_move_and_nothing_is_lost"
        ),
        replace(_tests("standbys", f"{_STANDBY_KILLS}[promotion]"), needs=(ROOT_USER,)),
        replace(
            _tests("spark-4.1", *_in_environment("4.1"), _ICEBERG_KILLS),
            reads=(*_RUN_IN_ENVIRONMENTS, ICEBERG),
        ),
        replace(_tests("spark-4.3", *_in_environment("4.3")), reads=_RUN_IN_ENVIRONMENTS),
        _tests("spark-change", f"{_VERSIONS}/test_change.py"),
        replace(
            _tests("production", *(f"{REHEARSAL}::{test}" for test in _SHORT_REHEARSAL)),
            needs=(ROOT_USER, "systemd-analyze"),
        ),
        replace(
            _tests("kubernetes", "tests/release/kubernetes/test_node.py"),
            needs=(ROOT_USER, "buildah", "containerd", "debootstrap"),
        ),
        _tests("game-day-short", "tests/unit/game_day/test_game_day.py::test_a_short_day_ends_with_exact_results"),
    ]


def _in_environment(spark):
    tests = ("test_the_demo_is_exact", "test_the_short_selection_passes")
    return [f"{_VERSIONS}/test_environments.py::{test}[{spark}]" for test in tests]


def _short_matrices():
    return [
        _matrix(f"matrix-{name}", *options, "--seed", str(RELEASE_SEED), "--only", ",".join(faults.split()))
        for name, (options, faults) in MATRIX.items()
    ]


def is_in_ci(test):
    if test.is_within([_INSTALLED]):
        return test.id.endswith("[wheel]")
    return not test.is_long and test.is_within(["tests/unit", "tests/journeys", "tests/integration"])


def nightly_parts(tests):
    """The parts for those of the collected `tests` that CI leaves out, and for the fault runs."""
    by_file = defaultdict(list)
    for test in tests:
        if test.is_long and not test.is_prerelease:
            by_file[test.file].append(test)
    parts = named_parts()
    named = [ICEBERG, *(path for part in _named_tests() for path in part.paths if not path.startswith(REHEARSAL))]
    for file, long_tests in sorted(by_file.items()):
        if left := [test.id for test in long_tests if not is_in_ci(test) and not test.is_within(named)]:
            name = file.removeprefix("tests/").removesuffix(".py").replace("/", ".")
            parts.append(_tests(name, *([file] if len(left) == len(long_tests) else left)))
    matrices = [
        _matrix("-".join(["crash-matrix", *workload, *size]), *(f"--{option}" for option in (*workload, *size)))
        for size in (("in-driver",), ("small",), ())
        for workload in ((), ("script",), ("joins",))
    ]
    game_day = Part("game-day", _make("game-day"), ("tests/release/game_day",), (ROOT_USER,))
    simulations = [
        Part(name, _make("simulate", f"SIMULATE={options} --trace 500"))
        for name, options in (("simulate", "--seconds 1800"), ("simulate-pool", "--pool --seconds 900"))
    ]
    return [*parts, *matrices, game_day, *simulations]


def _make(*words):
    return ("make", "--no-print-directory", *words)


def _tests(name, *selectors):
    return Part(name, (*_PYTEST, *selectors), selectors)


def _in_parallel(name, *selectors, by_file=False):
    """Two processes share the tests. `by_file` keeps those of a file together, for its fixtures."""
    options = ("--numprocesses", "2", "--max-worker-restart", "0", "--dist", "loadfile" if by_file else "worksteal")
    return Part(name, (*_PYTEST, *options, *selectors), selectors)


def _matrix(name, *options):
    command = (sys.executable, "-m", "tests.release.matrix", "--report", f"build/{name}.json", *options)
    return Part(name, command, ("tests/release/matrix",), (ROOT_USER, "mount"))
