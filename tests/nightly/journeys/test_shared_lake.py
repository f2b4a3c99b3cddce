"""A job that was deployed with no flag gets a bug. It shares a quarantine table with another query and with a program.

It follows the guide "Repair a lakehouse". The script is in `tests/journeys/lakehouse`.
"""

import re
import shutil

import pyarrow.parquet as pq
from deltalake import DeltaTable

from tests import ROOT
from tests.journeys.tables import append, rows
from tests.journeys.user import edit
from tests.support.sinks import DELTA


def add(table, **cents):
    append(table, *({"id": name, "cents": each} for name, each in cents.items()))


def ids(table):
    return "".join(name for (name,) in rows(table, "id"))


def everything():
    return ids("orders"), ids("quarantine")


def test_a_bug_is_undone_beside_other_writers_without_foresight(slow_polling, user, broker):
    shutil.copytree(ROOT / "tests" / "journeys" / "lakehouse", ".", dirs_exist_ok=True)
    add("raw_orders", a=1, b=-2)
    add("raw_refunds", r=3)
    add("quarantine", x=0)
    deploy = f"rollforward deploy intake.py -p intake --packages {DELTA} --py-files lake.py"
    user.run(deploy)
    user.run("rollforward start intake")
    user.await_equal(("a", "brx"), everything)

    # Revision 2 takes small orders for invalid. Meanwhile the others append, and someone compacts the table
    # and erases an order.
    edit("intake.py", 'F.col("cents") > 0', 'F.col("cents") > 100')
    assert "needs --writes" in user.run(f"{deploy} --replace")
    add("raw_orders", c=4, d=500, e=-6)
    add("raw_refunds", s=7)
    user.await_equal(("ad", "bcersx"), everything)
    add("quarantine", y=0)
    DeltaTable("tables/quarantine").optimize.compact()
    add("quarantine", z=0)
    DeltaTable("tables/orders").delete("id = 'a'")
    assert "ok" == user.status("intake")["verdict"]["health"]

    # `status` has the option that the rewind needs.
    option = re.search(r"a rewind needs `(.*?)`", " ".join(user.read("rollforward status intake").stdout.split()))[1]
    undo = f"rollforward rewind intake --before-revision 2 --revert --allow-lost-edits orders --yes {option}"
    report = user.run(undo)
    assert "those that others have appended stay" in report and "has undone DELETE in version" in report
    user.await_equal(("acd", "bersxyz"), everything)
    assert "has undone DELETE in version" in user.status("intake")["verdict"]["cause"]
    user.run("rollforward dismiss intake")
    user.await_equal("ok", lambda: user.status("intake")["verdict"]["health"])
    assert list("acd") == sorted(pq.read_table("tables/export")["id"].to_pylist())
    notes = [each.get("userMetadata") or "" for each in DeltaTable("tables/orders").history()]
    assert notes[0].startswith("Rollforward query intake/orders, revision 3, batch ")
