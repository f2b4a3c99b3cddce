"""Seeded streams and tables for the sources of `flows.py`, with what a model of a join needs to know of them."""

import random
from itertools import pairwise

from tests.support.flows import FlowRun, message

END = [message(topic, "end", 10**6, c="end", v=0, w=0) for topic in "su"]
WITHIN = "WITHIN (10 MILLISECONDS, 20 MILLISECONDS) GRACE PERIOD 15 MILLISECONDS ON s.c = u.c"


class World:
    """Seeded records. Streams are out of order by up to `jitter` ms."""

    def __init__(self, seed, jitter=0):
        self.random = pick = random.Random(seed)
        self.log, self.s, self.u, self.a, self.b, self.seen = [], [], [], {}, {}, []
        for now in range(100, 340, 3):
            topic, key, other = pick.choice("ssuuab"), pick.choice("pqrt"), pick.choice(["p", "q", "r", "z", None])
            if topic in "su":
                time, number = now - pick.randint(0, jitter), now * 7 % 101
                getattr(self, topic).append((key, other, number, time))
                self.seen += [(dict(self.a), dict(self.b))] * (topic == "s")
                fields = {"c": other, "v" if topic == "s" else "w": number}
                self.log.append(message(topic, key, time, pick.randrange(3), **fields))
                continue
            fields = {"ref": other, "x": now % 17} if topic == "a" else {"name": pick.choice("mn")}
            fields = {} if pick.random() < 0.25 else fields
            getattr(self, topic).pop(key, None)
            getattr(self, topic).update({key: tuple(fields.values())} if fields else {})
            self.log.append(message(topic, key, now, ord(key) % 2, **fields))

    def runs(self, sql, end=()):
        """In one batch, in random batches, and with a result for every record."""
        every = sql.replace(" r AS", " r WITH (emit='every-record') AS")
        for text, tasks, cuts in ((sql, 3, 0), (sql, 2, 6), (every, 2, 2)):
            at = [0, *sorted(self.random.sample(range(len(self.log)), cuts)), len(self.log)]
            run = FlowRun(text, tasks)
            run.run(*(self.log[start:stop] for start, stop in pairwise(at)), end)
            yield run
