"""The deploy and the shell warn about a query that can drop another pipeline's delayed results."""

from tests.support.feed import create_topic

RIDES = "CREATE STREAM rides (k STRING KEY, v INT) WITH (kafka_topic='@.in', value_format='json');"
OUTER = """CREATE STREAM paired WITH (kafka_topic='@.paired') AS SELECT l.k AS k, r.v AS v
  FROM rides l LEFT JOIN rides r WITHIN 5 SECONDS GRACE PERIOD 0 SECONDS ON l.k = r.k;"""
DECLARED = "CREATE STREAM given (k STRING KEY, v INT) WITH (kafka_topic='@.paired', value_format='json');"
COUNTS = """CREATE TABLE counts WITH (kafka_topic='@.{}') AS
  SELECT k, COUNT(*) AS n FROM {} WINDOW TUMBLING (SIZE 1 SECOND) GROUP BY k EMIT FINAL;"""
WARNING = (
    "Warning: query counts can drop rows that query paired holds back as late; set its GRACE PERIOD to at least 5000"
)


def test_only_a_reader_in_another_pipeline_gets_a_warning(desk, kafka, tmp_path):
    def deploy(pipeline, text):
        (file := tmp_path / "file.sql").write_text(text.replace("@", desk.name))
        return " ".join(desk.cli("deploy", file, "--pipeline", pipeline).split())

    create_topic(kafka, f"{desk.name}.in", 1)
    assert "Warning" not in deploy("@", RIDES + OUTER + COUNTS.format("own", "paired"))
    assert WARNING in deploy("@_reader", DECLARED + COUNTS.format("other", "given"))
    in_shell = (DECLARED.replace("given", "shell") + COUNTS.format("shell", "shell")).replace("counts", "@_counts")
    assert WARNING.replace("counts", f"{desk.name}_counts") in desk.result(in_shell).message
