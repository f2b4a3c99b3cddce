"""Count clicks per user and minute, exactly once: a transactional window store in your own consumer loop.

Exit codes: 0 after SIGTERM or Ctrl-C, 3 if another instance took the task over, 1 after an error that needs a person.
"""

import argparse
import signal
import sys
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaException, TopicPartition

from statestore.config import KafkaConfig, StreamConfig
from statestore.context import RecordContext
from statestore.errors import EXIT_FENCED, Fenced, RollforwardError, Unavailable
from statestore.stores import persistent_transactional_window_store, window_store_builder
from statestore.streamtask import StreamTask
from statestore.typed.serdes import BYTES, LONG

MINUTE_MS = 60_000
ATTEMPTS = 8

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("brokers")
parser.add_argument("source", help="input topic; the key is the user, and partition 0 is read")
parser.add_argument("target", help="output topic")
parser.add_argument("--application", default="clicks-per-minute")
parser.add_argument("--accept-loss", action="store_true", help="resume even if Kafka has deleted unread input")
args = parser.parse_args()

config = StreamConfig(
    args.application,
    KafkaConfig(args.brokers),
    inputs=(args.source,),
    partition=0,
    folder=Path("state"),
    accept_loss=args.accept_loss,
)
supplier = persistent_transactional_window_store("clicks", retention=60 * MINUTE_MS, window_size=MINUTE_MS)
clicks = window_store_builder(supplier, BYTES, LONG).build()
task = StreamTask(config, [clicks])
consumer = Consumer(
    {
        "bootstrap.servers": args.brokers,
        "group.id": f"{args.application}-reader",
        "enable.auto.commit": False,  # The task commits the offsets.
        "isolation.level": "read_committed",
        "auto.offset.reset": "earliest",  # The task notices a jump over deleted records and does not commit it.
    }
)
stop_signals = []
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda received, _: stop_signals.append(received))


def count(message):
    user, time_ms = message.key(), message.timestamp()[1]
    task.take(RecordContext(args.source, 0, message.offset(), time_ms))
    if user is None or time_ms < 0:
        print(f"skipped offset {message.offset()}: no key or no timestamp", file=sys.stderr)
        return
    minute = time_ms - time_ms % MINUTE_MS
    clicks.put(user, (clicks.fetch_one(user, minute) or 0) + 1, minute)
    total = clicks.fetch_one(user, minute)
    if total is not None:  # None if the window has expired.
        task.send(args.target, key=user, value=str(total).encode())


def run():
    failures, failed_at = 0, 0.0
    while not stop_signals:
        try:
            if not task.is_open:
                task.open()
            consumer.assign([TopicPartition(args.source, 0, task.next_offset(args.source))])
            while not stop_signals:
                message = consumer.poll(0.1)
                if message is None:
                    task.commit_if_due()
                elif not message.error():
                    count(message)
                elif message.error().fatal():
                    raise KafkaException(message.error())
                else:
                    print(f"consumer: {message.error().str()}", file=sys.stderr)
            task.commit()
        except Unavailable as error:
            # The task is back at its last commit, or closed. Retry from there, but not forever.
            failures = failures + 1 if time.monotonic() - failed_at < 600 else 1
            failed_at = time.monotonic()
            if failures == ATTEMPTS:
                raise
            print(f"retrying: {error}", file=sys.stderr)
            time.sleep(0.1 * 2**failures)


try:
    run()
except Fenced as error:
    print(f"stopping: {error}", file=sys.stderr)
    sys.exit(EXIT_FENCED)
except RollforwardError as error:
    # Lost input, a rejected record, a wrong setting: a retry would fail in the same way.
    sys.exit(f"{type(error).__name__}: {error}")
finally:
    task.close()
    consumer.close()
