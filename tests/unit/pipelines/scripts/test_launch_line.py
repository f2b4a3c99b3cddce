"""The options of spark-submit, modules and console scripts, from the command line and from pipelines.toml."""

import os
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
from ops.project.apply import script_request
from ops.project.manifest import read_manifest
from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.scripts.deployment.java_kafka import equivalent_settings
from pipelines.scripts.deployment.notices import IGNORED, Notice, ignored, merged
from pipelines.scripts.deployment.older_spark import ansi_notice
from pipelines.scripts.deployment.submit_line import OPTIONS, PACKAGES, SWITCHES, combined, parse_line
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark import jvm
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
        ("--files *.json#c job.py", "the same name"),
        ("--files a.json#c,b.json#c job.py", "the same name"),
        ("--files a.json#../c job.py", "cannot have a folder"),
        ("--files .#c job.py", "is a folder"),
        ("--py-files s3a://me:hunter2@b job.py", "must end with a file's name"),
        ("s3a://me:hunter2@b/shop.sql", "must name a .py file"),
        ("local:///missing/job.py", "in the job's image"),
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
        ('console_script = "rollforward"', "rollforward", "ops.cli.entry:main"),
    ],
)
def test_a_manifest_makes_the_request_of_the_command_line(deploy, tmp_path, field, words, entry):
    options = "--conf spark.a=1 --py-files lib.zip"
    backfills = 'idempotent = ["q"]\nbackfill_into = { r = "t" }\nwrites = { q = ["a", "b"] }\nreads = { q = ["c"] }'
    (tmp_path / "pipelines.toml").write_text(f'[p]\n{field}\nspark_submit = "{options}"\n{backfills}')
    request = script_request(tmp_path, "p", read_manifest(tmp_path)["p"], False)
    assert request.entry == entry
    assert vars(request) | {"directory": None} == vars(
        deploy(f"{options} {words} --idempotent Q --backfill-into r=t --writes Q=b,a --reads q=c")
    )
    (tmp_path / "pipelines.toml").write_text(f'[p]\n{field}\nspark_submit = "--package x"')
    with pytest.raises(InvalidInput, match="unknown option"):
        read_manifest(tmp_path)


@pytest.mark.parametrize("scheme", ["local://", "local:", "file://", "file:", "file://localhost"])
def test_a_script_and_its_files_may_be_local_uris(deploy, tmp_path, scheme):
    (tmp_path / "my job.py").touch()
    root = f"{scheme}{tmp_path}"
    request = deploy(f"--py-files {root}/lib.zip --files {root}/a.json {root}/my%20job.py")
    assert deploy("--py-files lib.zip --files a.json 'my job.py'") == request
    (tmp_path / "pipelines.toml").write_text(f'[p]\nfile = "{root}/my%20job.py"')
    assert request.script == script_request(tmp_path, "p", read_manifest(tmp_path)["p"], False).script


def test_a_remote_file_is_to_be_downloaded_and_its_url_is_not_shown(deploy, tmp_path):
    script = "s3a://b/job.py?sig=hunter2" + "0" * 400
    request = deploy(f"--py-files hdfs:///x/lib.zip --files s3a://b/prod#conf {script}")
    expected = {"lib.zip": "hdfs:///x/lib.zip", "conf": "s3a://b/prod", "job.py": script}
    assert {tmp_path / name: url for name, url in expected.items()} == request.remote
    assert "hunter2" not in repr(request)


def test_a_renamed_file_must_not_be_hidden_by_another(deploy, tmp_path):
    (tmp_path / "a.json").write_text("prod")
    assert {tmp_path / "c.json": b"prod"} == deploy("--files a.json#c.json job.py").contents
    assert (tmp_path / "a.json",) == deploy("--files a.json#a.json job.py").files
    assert "another file already has the name" in deploy("--files a.json#b.json job.py")


@pytest.mark.parametrize(
    ("line", "corrected"),
    [
        ("job.py --name orders", "job.py -- --name orders"),
        ("-m shop --queue=a", "-m shop -- --queue a"),
        ("job.py hunter2 --conf env=hunter2 --replace -- hunter2", "--replace job.py -- ... --conf env=... ..."),
        ("--env A=hunter2 s3a://me:hunter2@b/job.py?hunter2 --supervise", "--env ... .../job.py -- --supervise"),
        ("-c spark.a=hunter2 --conf=fs.s3a.secret.key=hunter2 -c hunter2== job.py", "-c spark.a=... job.py"),
    ],
)
def test_a_line_that_spark_reads_differently_is_corrected_without_secrets(deploy, line, corrected):
    notices = deploy(line).notices
    assert f"`rollforward deploy --json -p p {corrected}`" in notices[0]
    assert "hunter2" not in " ".join(notices)


def test_such_a_line_keeps_its_meaning(deploy):
    request = deploy("--conf fs.s3a.endpoint=e job.py --name orders")
    assert ({"fs.s3a.endpoint": "e", "spark.app.name": "orders"}, ()) == (request.options, request.arguments)
    assert () == deploy("--name n job.py --replace --verbose -- --name orders --conf a=b").notices


def test_the_warning_is_shown_even_if_the_deploy_fails():
    result = CliRunner().invoke(app, ["deploy", "-p", "x", "missing.py", "--name", "orders"])
    assert 2 == result.exit_code
    assert "missing.py -- --name orders" in result.stderr


def test_a_property_of_a_file_that_spark_drops_is_named(tmp_path):
    (tmp_path / "job.conf").write_text("spark.a 1\nfs.s3a.secret.key hunter2\nhunter2")
    (notice,) = parse_line("--properties-file job.conf", tmp_path).notices
    assert "fs.s3a.secret.key" in notice
    assert "hunter2" not in notice


@pytest.mark.parametrize(
    ("line", "variable", "setting", "expected"),
    [
        ("g:a_2.13:2", "", "", "g:a_2.13:2"),
        ("g:a_2.13:2", "g:a_2.12:3", "", "g:a_2.13:2"),
        ("", "g:a_2.13:3", "", "g:a_2.13:3"),
        ("", "", "g:a_2.13:4,g:other:1", "g:a_2.13:4"),
        ("g:a_2.13:2", "", "g:a_2.13:4", "g:a_2.13:4"),
    ],
)
def test_a_given_package_replaces_that_of_the_code(tmp_path, monkeypatch, line, variable, setting, expected):
    def stop_before_the_jvm(packages):
        raise LookupError(*packages.coordinates)

    monkeypatch.setattr(os, "environ", {**os.environ, "PYSPARK_SUBMIT_ARGS": f"--packages={variable}"})
    monkeypatch.setattr(jvm, "spark_conf", lambda *_: pyspark.SparkConf(False).set(PACKAGES, setting))
    context = ScriptContext(
        *(Settings(home=tmp_path, spark_conf={PACKAGES: setting}), "p", tmp_path, Secrets()),
        jars=stop_before_the_jvm,
        archives=list,
        variables=list,
        notice=print,
        options={PACKAGES: line},
    )
    with pytest.raises(LookupError) as resolved:
        context.conf({PACKAGES: "g:a_2.12:1,h:a_2.13:1"})
    assert (expected, "h:a_2.13:1") == resolved.value.args
    assert expected in context.given_packages


@pytest.mark.parametrize(
    ("line", "is_older"),
    [
        ("--packages org.apache.spark:spark-sql-kafka-0-10_2.13:3.5.1", True),
        ("--packages g:a_2.12:9", True),
        ("--packages io.delta:delta-spark_2.13:3.2.0", True),
        ("--packages org.apache.iceberg:iceberg-spark-runtime-3.5_2.13:1.5.0", True),
        ("--jars s3a://me:hunter2@b/spark-avro_2.13-3.4.0.jar?hunter2", True),
        ("--conf spark.kubernetes.container.image=apache/spark:3.5.1", True),
        ("--packages org.apache.spark:spark-sql-kafka-0-10_2.13:4.0.0,org.apache.hadoop:hadoop-aws:3.5.0", False),
        ("--jars spark-other_2.13-3.1.jar --conf spark.kubernetes.container.image=shop:3.5", False),
    ],
)
def test_a_job_from_spark_3_is_recognised(tmp_path, line, is_older):
    notice = ansi_notice(parse_line(line, tmp_path).options)
    assert is_older == ("--conf spark.sql.ansi.enabled=false" in notice)
    assert "hunter2" not in notice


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
