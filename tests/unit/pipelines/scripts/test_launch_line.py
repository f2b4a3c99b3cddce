"""The options of spark-submit, modules and console scripts, from the command line and from pipelines.toml."""

import re
import shlex
import tomllib
import zipfile
from pathlib import Path

import pyspark
import pytest
from typer.testing import CliRunner

from ops.cli import deploy_script
from ops.cli.main import app
from ops.project.apply import _request
from ops.project.manifest import read_manifest
from pipelines.scripts.deployment.java_kafka import equivalent_settings
from pipelines.scripts.deployment.notices import IGNORED, Notice, ignored, merged
from pipelines.scripts.deployment.submit_line import OPTIONS, SWITCHES, combined, parse_line
from statestore.errors import InvalidInput


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Gives the request that a command line makes, or else its error."""
    monkeypatch.chdir(tmp_path)
    for name in ("job.py", "lib.zip", "a.json", "b.json", "shop.sql"):
        (tmp_path / name).touch()

    def run(line):
        requests = []
        monkeypatch.setattr(deploy_script, "deploy", lambda request, **_: requests.append(request))
        result = CliRunner().invoke(app, ["deploy", "--json", "-p", "p", *shlex.split(line)], catch_exceptions=False)
        assert result.exit_code == (0 if requests else 2)
        return requests[0] if requests else result.stdout

    return run


def test_every_option_of_the_installed_spark_is_known():
    (jar,) = Path(pyspark.__file__).with_name("jars").glob("spark-launcher_*.jar")
    with zipfile.ZipFile(jar) as archive:
        parser = archive.read("org/apache/spark/launcher/SparkSubmitOptionParser.class").decode("latin-1")
    assert set(re.findall(r"--[a-z-]+", parser)) - set(OPTIONS) == {"--help", "--usage-error"}


@pytest.mark.parametrize("option", OPTIONS)
def test_no_option_is_dropped_silently(option, tmp_path):
    (tmp_path / "spark.a=1").write_text("spark.b 2")
    line = parse_line([option] if option in SWITCHES else [option, "spark.a=1"], tmp_path)
    named = [str(each) for each in (*line.notices, *line.errors) if option in str(each)]
    assert len(line.options) + len(named) == 1


def test_an_option_outranks_conf_which_outranks_the_files(tmp_path):
    (tmp_path / "job.conf").write_text("spark.driver.memory 1g\nspark.a file\nspark.b file\nspark.c file")
    (tmp_path / "more.conf").write_text("spark.a more\nspark.b more")
    line = (
        "--driver-memory 9g --driver-memory=3g -c spark.driver.memory=2g --conf spark.a=0 --conf=spark.a=b=c \\\n"
        "--extra-properties-file more.conf --properties-file job.conf pyspark-shell"
    )
    expected = {"spark.driver.memory": "3g", "spark.a": "b=c", "spark.b": "more", "spark.c": "file"}
    assert parse_line(line, tmp_path).options == expected


def test_the_code_outranks_the_line_except_for_the_launch_of_the_jvm():
    names = ("spark.sql.ansi.enabled", "spark.driver.memory", "spark.jars.packages")
    found = combined(dict.fromkeys(names, "line"), dict.fromkeys(names, "code"))
    assert list(found.values()) == ["code", "line", "line,code"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_properties_file_has_javas_syntax(tmp_path, encoding, newline):
    text = "spark.a\tZürich  \n# a comment\n\n  spark.b = x,\\\n    y\nspark.c: \\u00e9=1\n! another\nspark.d"
    (tmp_path / "job.conf").write_text(text, encoding, newline=newline)
    found = parse_line("--properties-file job.conf", tmp_path).options
    assert found == {"spark.a": "Zürich", "spark.b": "x,y", "spark.c": "é=1", "spark.d": ""}


def test_what_follows_the_separator_belongs_to_the_script(deploy, tmp_path):
    request = deploy("--name n --supervise --py-files lib.zip --files '*.json,s3a://b/c' job.py -- --name mine -m 1")
    assert request.arguments == ("--name", "mine", "-m", "1")
    assert request.options == {"spark.app.name": "n", "spark.files": "s3a://b/c"}
    assert [*request.py_files, *request.files] == [tmp_path / name for name in ("lib.zip", "a.json", "b.json")]
    assert merged(request.notices) == [f"{IGNORED}: --supervise"]


@pytest.mark.parametrize("arguments", [(), ("shop.sql",), ("--day", "1")])
def test_a_module_gets_all_arguments(deploy, arguments):
    request = deploy(f"-m shop.main -- {shlex.join(arguments)}")
    assert (request.entry, request.arguments) == ("shop.main", arguments)


def test_a_secret_on_the_line_is_not_shown(deploy):
    request = deploy("--conf spark.hadoop.fs.s3a.secret.key=hunter2 job.py")
    assert list(request.options.values()) == ["hunter2"]
    assert "hunter2" not in repr(request)


def test_the_variables_for_a_driver_in_cluster_mode_reach_ours(deploy):
    request = deploy("--deploy-mode cluster --conf spark.yarn.appMasterEnv.STAGE=prod job.py")
    assert request.variables == {"STAGE": "prod"}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("--proxy-user hunter2 job.py", "--proxy-user is not supported"),
        ("job.py --conf hunter2", "own arguments follow --"),
        ("job.py --packages", "--packages needs a value"),
        ("--properties-file none job.py", "does not exist"),
        ("--files a.json#b job.py", "only YARN"),
        ("--py-files s3a://me:hunter2@b/lib.zip job.py", "takes no URL"),
        ("-m 'shop;import os'", "not the name of a module"),
        ("missing.py", "does not exist"),
        ("", "name a file"),
        ("--name n shop.sql", "need a .py file"),
    ],
)
def test_a_mistake_is_named_without_its_value(deploy, line, error):
    assert error in deploy(line)
    assert "hunter2" not in deploy(line)


@pytest.mark.parametrize(
    ("field", "words", "entry"),
    [
        ('module = "shop.main"', "-m shop.main", "shop.main"),
        ('console_script = "rollforward"', "rollforward", "ops.cli.main:app"),
    ],
)
def test_a_manifest_makes_the_request_of_the_command_line(deploy, tmp_path, field, words, entry):
    options = "--conf spark.a=1 --py-files lib.zip"
    backfills = 'idempotent = ["q"]\nbackfill_into = { r = "t" }'
    (tmp_path / "pipelines.toml").write_text(f'[p]\n{field}\nspark_submit = "{options}"\n{backfills}')
    request = _request(tmp_path, "p", read_manifest(tmp_path)["p"], False)
    assert request.entry == entry
    assert vars(request) | {"directory": None} == vars(deploy(f"{options} {words} --idempotent Q --backfill-into r=t"))
    (tmp_path / "pipelines.toml").write_text(f'[p]\n{field}\nspark_submit = "--package x"')
    with pytest.raises(InvalidInput, match="unknown option"):
        read_manifest(tmp_path)


def test_notices_are_shown_once():
    notices = [Notice(f"{name} is local", "local", name) for name in "aab"]
    notices += ["decide", Notice("a detail"), "decide", ignored("x", "why"), ignored("y", "why not")]
    assert merged(notices) == ["local: a, b", "decide", f"{IGNORED}: x, y"]


@pytest.mark.parametrize("in_jvm", [False, True])
def test_java_security_options_are_translated_without_secrets(tmp_path, in_jvm):
    login = 'org.apache.kafka.common.security.scram.ScramLoginModule required username="hunter1" password="hunter2";'
    (tmp_path / "jaas.conf").write_text(f"KafkaClient {{ {login} }};")
    options = {"kafka.security.protocol": "SASL_SSL", "kafka.sasl.mechanism": "SCRAM-SHA-512"}
    assert equivalent_settings(options) == ""
    java = f"-Djava.security.auth.login.config={tmp_path}/jaas.conf -Djavax.net.ssl.trustStore=/etc/t.jks"
    own = {"kafka.sasl.jaas.config": login, "kafka.ssl.truststore.location": "/etc/t.jks"}
    advice = equivalent_settings(options, java) if in_jvm else equivalent_settings(options | own)
    expected = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512", "ssl.ca.location": "/etc/t.jks.pem"}
    assert tomllib.loads(advice.partition("\n")[2]) == {"kafka": expected}
    assert "sasl.username, sasl.password" in advice
    assert "hunter" not in advice
