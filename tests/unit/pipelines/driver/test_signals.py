"""Only a signal to the driver itself is a stop request."""

import subprocess
import sys

from tests import ROOT

PROGRAM = """
import multiprocessing, os, signal, threading, time
from pipelines.driver.signals import StopSignals

requests = threading.Semaphore(0)
StopSignals(requests.release).listen()
started = multiprocessing.Event()
child = multiprocessing.get_context("fork").Process(target=lambda: started.set() or time.sleep(20))
child.start()
started.wait()
child.terminate()
child.join()
os.kill(os.getpid(), signal.SIGTERM)
print(child.exitcode, requests.acquire(timeout=20), requests.acquire(timeout=0.2))
"""


def test_terminating_a_forked_child_ends_it_and_not_the_driver():
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["-15", "True", "False"]
