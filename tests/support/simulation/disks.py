"""The machines' disks, which are real directories, and their faults."""

import gc
import shutil
import traceback
import weakref
from functools import wraps

from statestore.local.directory_lock import FolderLock
from statestore.rocks import database
from statestore.rocks.errors import LockHeld
from tests.support.simulation.faults import BAD_DISK, LOST_DISK, OLD_DISK
from tests.support.simulation.scheduler import SCHEDULER

_OPEN = weakref.WeakKeyDictionary()


def is_open(folder):
    """Whether a process has the RocksDB in this folder open."""
    return folder in _OPEN.values()


def disturb(settings, faults):
    """Maybe lose, rewind or damage the stores of a machine on which nothing runs."""
    states, earlier = settings.states, settings.home / "earlier"
    if not states.exists():
        return
    if faults.strikes(LOST_DISK):
        shutil.rmtree(states)
    elif earlier.exists() and faults.strikes(OLD_DISK):
        shutil.rmtree(states)
        earlier.rename(states)
    elif (files := sorted([*states.rglob("*.sst"), *states.rglob("MANIFEST-*")])) and faults.strikes(BAD_DISK):
        with SCHEDULER.random.choice(files).open("r+b") as file:
            file.write(b"damaged")
    elif not earlier.exists() and faults.chances[OLD_DISK]:
        shutil.copytree(states, earlier)


def _close_at_exit(kind):
    """The kernel closes the files of a process, however it ends."""
    create = kind.__init__

    @wraps(create)
    def created(self, *arguments, **options):
        create(self, *arguments, **options)
        held = weakref.ref(self)
        SCHEDULER.process.on_exit.append(lambda: held() is None or held().close())

    kind.__init__ = created


def _open_unlocked(self, *arguments, open_database=database.Database.__init__, **options):
    """The traceback of an error can keep RocksDB open. All processes share this interpreter, so no exit ends that."""
    try:
        open_database(self, *arguments, **options)
    except LockHeld:
        for error in [each for each in gc.get_objects() if issubclass(type(each), BaseException)]:
            traceback.clear_frames(error.__traceback__)
        open_database(self, *arguments, **options)
    _OPEN[self] = arguments[0]


def _close(self, close=database.Database.close):
    _OPEN.pop(self, None)
    close(self)


def install():
    database.Database.__init__, database.Database.close = _open_unlocked, _close
    _close_at_exit(database.Database)
    _close_at_exit(FolderLock)
    remove, options_of = shutil.rmtree, database.rocks_options

    def rmtree(*arguments, **options):
        """A killed process runs its `finally` blocks, but must leave its files behind."""
        if SCHEDULER.process.code is None:
            remove(*arguments, **options)

    def rocks_options(*arguments):
        options = options_of(*arguments)
        # Compactions run in real threads, and would change the number of a snapshot's files.
        options.set_disable_auto_compactions(True)
        # Starting threads and allocating files would take most of the time of an open.
        options.set_max_file_opening_threads(1)
        options.set_manifest_preallocation_size(0)
        options.set_write_buffer_size(256 * 1024)
        options.set_db_write_buffer_size(0)
        options.set_stats_dump_period_sec(0)
        options.set_stats_persist_period_sec(0)
        return options

    shutil.rmtree, database.rocks_options = rmtree, rocks_options
