"""A script that was written for the shell deploys as a file."""

import pytest

from pipelines.sql import SqlError, parse_pipeline

PLAIN = """
CREATE STREAM s (k STRING KEY, n INT) WITH (kafka_topic='in', value_format='json');
CREATE TABLE t AS SELECT k, COUNT(*) AS c FROM s WHERE n > 5 GROUP BY k;
"""
OF_SHELL = """-- variables
DEFINE topic = 'in'; define least = '5';
CREATE STREAM IF NOT EXISTS s (k STRING KEY, n INT) WITH (kafka_topic='${topic}', value_format='json');
CREATE STREAM IF NOT EXISTS s (other INT) WITH (kafka_topic='other', value_format='json');
CREATE OR REPLACE TABLE t AS SELECT k, COUNT(*) AS c FROM s WHERE n > ${least} GROUP BY k;
UNDEFINE least;
"""


def test_variables_and_create_options_give_the_plain_plan():
    assert parse_pipeline(PLAIN, pipeline="p") == parse_pipeline(OF_SHELL, pipeline="p")


@pytest.mark.parametrize(("old", "new"), [("${least}", "${most}"), ("WHERE n", "WHERE missing")])
def test_errors_keep_their_line(old, new):
    with pytest.raises(SqlError, match="line 5,"):
        parse_pipeline(OF_SHELL.replace(old, new), pipeline="p")


def test_a_file_without_define_has_no_variables():
    (query,) = parse_pipeline(PLAIN.replace("n > 5", "k <> 'define ${x}'"), pipeline="p").queries
    assert "define ${x}" in query.sql
