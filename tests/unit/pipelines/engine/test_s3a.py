"""What Hadoop's S3 client gets from the settings and from the pod."""

import pytest

from pipelines.config.settings import Settings
from pipelines.spark import jvm, s3a
from pipelines.spark.conf_folder import ignored_defaults

PROVIDER = "spark.hadoop.fs.s3a.aws.credentials.provider"
BUCKETS = {"snapshot_url": "s3://state/a", "sinks": {"lake": "delta+s3://my.lake", "shop": "postgresql://db/shop"}}


@pytest.fixture(autouse=True)
def plain_machine(monkeypatch):
    for name in ("HADOOP_CONF_DIR", "SPARK_CONF_DIR", "AWS_WEB_IDENTITY_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)


def test_only_the_buckets_of_the_settings_get_the_endpoint():
    assert {} == s3a.options(Settings(**BUCKETS))
    found = s3a.options(Settings(**BUCKETS, s3_endpoint_url="http://s3.invalid:9000", s3_region="here"))
    each = {"endpoint": "http://s3.invalid:9000", "endpoint.region": "here", "path.style.access": "true"}
    assert found == {
        f"spark.hadoop.fs.s3a.bucket.{bucket}.{name}": value
        for bucket in ("state", "my.lake")
        for name, value in each.items()
    }


def test_a_web_identity_replaces_the_nodes_role_unless_the_user_chooses(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "/token")
    settings = Settings(spark_master="spark://master.invalid:7077")
    providers = jvm._options(settings, tmp_path)[PROVIDER]
    assert providers.endswith(".WebIdentityTokenFileCredentialsProvider") and "Instance" not in providers
    assert "the script's" == jvm._options(settings, tmp_path, {PROVIDER: "the script's"})[PROVIDER]
    monkeypatch.setenv("HADOOP_CONF_DIR", "/etc/hadoop")
    assert PROVIDER not in jvm._options(settings, tmp_path)


def test_the_bucket_of_the_checkpoints_gets_the_endpoint():
    found = s3a.options(Settings(checkpoint_url="s3a://marks/jobs", s3_endpoint_url="http://s3.invalid:9000"))
    assert "http://s3.invalid:9000" == found["spark.hadoop.fs.s3a.bucket.marks.endpoint"]


@pytest.mark.parametrize(
    ("file", "text", "is_set"),
    [
        ("spark-defaults.conf", f"{PROVIDER}   Assumed\n", True),
        ("spark-defaults.conf", f"spark.a 1\r\n  {PROVIDER}=Assumed\r\n", True),
        ("spark-defaults.conf", f"# {PROVIDER} Assumed\n", False),
        (
            "core-site.xml",
            "<configuration><property><name>fs.s3a.aws.credentials.provider</name></property></configuration>",
            True,
        ),
    ],
)
def test_a_default_yields_to_sparks_configuration_folder(monkeypatch, tmp_path, file, text, is_set):
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "/token")
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    (tmp_path / file).write_text(text)
    assert is_set == (PROVIDER not in s3a.options(Settings()))


def test_the_defaults_of_another_spark_are_reported_until_they_are_used(monkeypatch, tmp_path):
    monkeypatch.setenv("SPARK_HOME", str(tmp_path))
    assert ignored_defaults() is None
    file = tmp_path / "conf" / "spark-defaults.conf"
    file.parent.mkdir()
    file.write_text("spark.hadoop.fs.s3a.encryption.algorithm SSE-KMS\n")
    assert file == ignored_defaults()
    monkeypatch.setenv("SPARK_CONF_DIR", str(file.parent))
    assert ignored_defaults() is None
