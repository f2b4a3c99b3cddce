"""Stands in for the billing service. Usage: python send.py SCHEMA.avsc RECORDS.jsonl"""

import json
import os
import sys
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

TOPIC = "invoices"
schema, records = (Path(name).read_text() for name in sys.argv[1:])
kafka = {"bootstrap.servers": os.environ["BROKER"]}

admin = AdminClient(kafka)
if TOPIC not in admin.list_topics(timeout=30).topics:
    admin.create_topics([NewTopic(TOPIC, num_partitions=2)])[TOPIC].result()

serialize = AvroSerializer(SchemaRegistryClient({"url": os.environ["REGISTRY"]}), schema)
producer = Producer(kafka)
for invoice in map(json.loads, records.splitlines()):
    value = serialize(invoice, SerializationContext(TOPIC, MessageField.VALUE))
    producer.produce(TOPIC, key=invoice["customer"], value=value)
if producer.flush(30):
    sys.exit("Kafka did not acknowledge every record")
