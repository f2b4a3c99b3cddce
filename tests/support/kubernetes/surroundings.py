"""What surrounds the chart on the node. `python -m tests.support.kubernetes.surroundings serve|compare` runs inside it.

`serve` starts Kafka, S3, PostgreSQL and a Maven mirror, and sends the numbers from 0 on, twenty a second.
"""

import configparser
import functools
import http.server
import itertools
import json
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path

import confluent_kafka as ck
import psycopg2

from infra import jars, java, ports
from infra.broker import Broker
from infra.s3 import BUCKET, S3Server
from tests.support.databases import Postgres
from tests.support.feed import create_topic, read_topic
from tests.support.kubernetes.isolation import ADDRESS

HOME = Path("/var/lib/surroundings")
# No number is sent while this file exists.
PAUSED, ADDRESSES = HOME / "paused", HOME / "addresses.json"
KEYS = 50


def serve():
    # Pods cannot reach the node's loopback address.
    ports.HOST = ADDRESS
    found = java.find_java(HOME)
    broker, s3 = (
        kind(HOME / name, HOME / f"{name}.log", HOME / f"{name}.json")
        for kind, name in ((Broker, "kafka"), (S3Server, "s3"))
    )
    broker.start(found, jars.resolve("kafka", found))
    s3.start(found, jars.resolve("s3proxy", found))
    database = Postgres(ADDRESS)
    database.sql("CREATE SCHEMA sink; CREATE TABLE sink.numbers (batch int, number int, PRIMARY KEY (batch, number))")
    files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=jars.default_cache() / "maven")
    mirror = http.server.ThreadingHTTPServer((ADDRESS, 0), files)
    threading.Thread(target=mirror.serve_forever, daemon=True).start()
    for topic in ("numbers", "counts"):
        create_topic(broker.address, topic, 2)

    login = configparser.ConfigParser()
    login.read(s3.credentials_file)
    addresses = {"kafka": broker.address, "s3": s3.endpoint, "bucket": BUCKET, "database": database.url}
    addresses |= {"mirror": f"http://{ADDRESS}:{mirror.server_port}", "login": dict(login["default"])}
    ADDRESSES.with_suffix(".new").write_text(json.dumps(addresses))
    ADDRESSES.with_suffix(".new").rename(ADDRESSES)

    producer = ck.Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    for number in itertools.count():
        while PAUSED.exists():
            time.sleep(0.2)
        # Each key is in both partitions.
        producer.produce("numbers", str(number), str(number % KEYS), partition=number // KEYS % 2)
        producer.flush()
        time.sleep(0.05)


def compare():
    """Print how the outputs differ from the input. `repeated` and `falling` are wrong for good."""
    addresses = json.loads(ADDRESSES.read_text())
    counts = defaultdict(list)
    for record in read_topic(addresses["kafka"], "counts"):
        counts[int(record.key())].append(int(record.value()))
    with closing(psycopg2.connect(addresses["database"])) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT number FROM sink.numbers")
        saved = Counter(number for (number,) in cursor)
    sent = [int(record.value()) for record in read_topic(addresses["kafka"], "numbers")]
    expected = Counter(number % KEYS for number in sent)
    found = {
        "sent": len(sent),
        "missing": len(set(sent) ^ set(saved)),
        "repeated": sum(times > 1 for times in saved.values()),
        "wrong counts": sum(counts[key][-1:] != [count] for key, count in expected.items()),
        "falling": sum(each != sorted(set(each)) for each in counts.values()),
    }
    print(json.dumps(found))


if __name__ == "__main__":
    {"serve": serve, "compare": compare}[sys.argv[1]]()
