"""The Python modules in the jars of a script's Maven packages."""

import sys
import zipfile
from importlib import import_module
from pathlib import Path

import pytest

from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.script_runtime.hosting.failures import failure_of
from pipelines.script_runtime.hosting.package_modules import with_python
from pipelines.scripts.deployment.libraries import is_installed
from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
from pipelines.scripts.deployment.variables import Secrets
from statestore.errors import InvalidInput

PACKAGE = {"spark.jars.packages": "shop:prices:1"}


def write_jar(path, *names):
    with zipfile.ZipFile(path, "w") as jar:
        for name in names:
            jar.writestr(name, "")
    return path


@pytest.fixture
def jar(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield write_jar(tmp_path / "prices-1.jar", "shop/Prices.class", "shop_prices/__init__.py")
    sys.modules.pop("shop_prices", None)


def context_of(folder, jars, options):
    hooks = {"jars": jars, "archives": list, "variables": list, "notice": print}
    return ScriptContext(Settings(home=folder), "p", folder, Secrets(), **hooks, options=options, is_deploy=True)


def test_only_jars_with_python_files_are_chosen(tmp_path, jar):
    # More entries than a ZIP archive takes without its 64-bit records.
    large = write_jar(tmp_path / "large.jar", "a.py", *(f"{number}.class" for number in range(2**16)))
    others = [
        write_jar(tmp_path / "java.jar", "shop/Prices.class"),
        write_jar(tmp_path / "alike.jar", "shop.python/Prices.class"),
        write_jar(tmp_path / "empty.jar"),
        tmp_path / "missing.jar",
        tmp_path,
    ]
    assert [jar, large] == with_python([jar, *others, large])


def test_a_package_of_the_launch_line_is_a_library_from_the_scripts_first_line(tmp_path, jar):
    context_of(tmp_path, lambda _packages: [jar], PACKAGE).add_line_packages()
    file = Path(import_module("shop_prices").__file__)
    assert file.is_relative_to(jar) and is_installed(file)


def test_the_scripts_own_module_wins_over_a_packages(tmp_path, jar):
    (tmp_path / "shop_prices.py").touch()
    sys.path[:0] = [str(tmp_path / "lib.zip"), str(tmp_path)]
    context_of(tmp_path, lambda _packages: [jar], PACKAGE).add_line_packages()
    assert str(tmp_path / "shop_prices.py") == import_module("shop_prices").__file__


def test_a_package_that_needs_the_codes_repository_does_not_stop_the_script(tmp_path):
    def unresolved(packages):
        raise InvalidInput("Maven could not resolve the packages", packages=packages.coordinates[0])

    context = context_of(tmp_path, unresolved, PACKAGE)
    context.add_line_packages()
    assert "shop:prices:1" in str(context.line_error)


@pytest.mark.parametrize("module", ["delta", "deltas"])
def test_an_import_of_delta_before_its_package_says_what_to_do(module):
    failure = failure_of(ModuleNotFoundError(f"No module named {module!r}", name=module), "it failed", Secrets())
    assert (module == "delta") == (f"--packages {DELTA_PACKAGE}" in failure.hint)
