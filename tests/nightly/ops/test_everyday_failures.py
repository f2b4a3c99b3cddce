"""Real failures of a query, on the engine and on Spark, show their cause and next step in every view.

The cases that `tests/integration/ops/test_everyday_failures.py` has no time for.
"""

import os
import socket

import psycopg2
import pytest

from statestore.kafka.admin import Admin
from tests.integration.ops.test_everyday_failures import fails
from tests.support.delivery.fixtures import postgres

__all__ = ["fails", "postgres"]

REPAIR = "Next: repair what"


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def collect(batch, _):
    batch.collect()


def test_a_missing_module(fails):
    def locate(_):
        import shop_locations

        return shop_locations

    cause = "in locate import shop_locations ModuleNotFoundError: No module named 'shop_locations'"
    fails(collect, cause, "Next: install the module", udf=locate)


def test_a_wrong_password(fails, postgres):
    rules = postgres.folder / "data" / "pg_hba.conf"
    rules.write_text(f"host all shop all password\n{rules.read_text()}")
    postgres.stop()
    postgres.start()

    def save(*_):
        psycopg2.connect(host="127.0.0.1", port=postgres.port, user="shop", password="hunter22")

    fails(save, "in save psycopg2.connect(", "OperationalError: ", "password authentication failed", REPAIR)


def test_a_deleted_topic(fails, settings, unique):
    def delete(query):
        query.processAllAvailable()
        Admin(settings.kafka_config()).delete([unique])

    cause = f"{unique}-0 does not exist" if fails.on_engine else "UnknownTopicOrPartitionException: "
    fails(collect, cause, "Next: check the topic's name", then=delete)


def test_a_full_disk(fails):
    def save(*_):
        with open("/dev/full", "wb", buffering=0) as file:
            file.write(b"row")

    fails(save, "OSError: [Errno 28] No space left on device", "Next: free space")


def test_a_lack_of_memory(fails):
    def load(_):
        return bytes(2**60)

    fails(collect, "in load return bytes(2**60) MemoryError Next: give the pipeline more memory", udf=load)


def test_a_service_that_is_down(fails, closed_port):
    def look_up(_):
        socket.create_connection(("127.0.0.1", closed_port))

    fails(collect, "in look_up socket.create_connection(", "ConnectionRefusedError: ", REPAIR, udf=look_up)


def test_a_missing_variable(fails):
    def save(*_):
        print(os.environ["SHOP_TABLE"])

    fails(save, "KeyError: 'SHOP_TABLE'", "correct the script or its variables")


def test_a_missing_connector(fails):
    def save(batch, _):
        batch.write.format("mongodb").mode("append").save()

    fails(save, "in save", "ClassNotFoundException: ", "add its connector to spark.jars.packages")


def test_a_value_that_cannot_be_cast(fails):
    def save(batch, _):
        batch.selectExpr("int(id)").collect()

    fails(save, "in save", "NumberFormatException: [CAST_INVALID_INPUT]", "correct the expression")
