"""How long `rollforward rescale` takes, how long output pauses, and how much memory the command needs.

    python -m tests.benchmarks.rescale_pause --keys 2000000 10000000

The aggregation and the traffic are those of `replace_pause`. At each size it goes from 4 tasks to 7 and back, and each
rescale prints a line of JSON.
"""

import argparse
import json
import os
import time
from contextlib import closing

from ops.drivers import control
from pipelines.metastore.embedded import deploy
from tests.benchmarks import topics
from tests.benchmarks.replace_pause import NAME, SOURCE, SQL, Traffic, one_record_per_key, own_stack
from tests.support.backfill.archiving import start_cli
from tests.support.waiting import await_


def rescale(settings, traffic, tasks):
    found = {}

    def work():
        started, command = time.monotonic(), start_cli(settings, "rescale", NAME, "--tasks", str(tasks))
        out = command.stdout.read()
        _, status, usage = os.wait4(command.pid, 0)
        assert status == 0, out + command.stderr.read()
        found.update(command_s=round(time.monotonic() - started, 1), peak_mib=usage.ru_maxrss // 1024)
        found["entries"] = json.loads(out)["queries"][0]["entries"]

    pause_s = traffic.pause_s(work)
    return {"tasks": tasks, **found, "pause_s": round(pause_s, 1)}


def measure(settings, registry, filled, keys):
    records = registry.records(NAME) + keys - filled
    topics.produce(settings.bootstrap_servers, SOURCE, one_record_per_key(keys, filled))
    await_("the fill", lambda: registry.records(NAME) >= records, 3600, every_s=1)
    with closing(Traffic(settings.bootstrap_servers, keys)) as traffic:
        await_("a result", lambda: traffic.arrivals, 300)
        for tasks in (7, 4):
            found = rescale(settings, traffic, tasks)
            print(json.dumps(found), flush=True)
            assert found["entries"] == keys


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, nargs="+", default=[2_000_000, 10_000_000])
    sizes = sorted(parser.parse_args().keys)
    with own_stack() as (settings, registry):
        topics.create(settings.bootstrap_servers, SOURCE)
        deploy(SQL.format(added=""), NAME, settings, registry)
        control.start(settings, registry, NAME)
        for filled, keys in zip([0, *sizes], sizes, strict=False):
            measure(settings, registry, filled, keys)


if __name__ == "__main__":
    main()
