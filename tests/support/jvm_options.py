"""Options that make the tests' JVMs cheaper. None changes a result or a setting of the product."""

from pathlib import Path

# Tests mostly start up and plan, on which the optimizing compiler spends more than it saves. Without that compiler the
# JVM reserves only 48 MB for compiled code, which is too little for a Spark that many tests share.
QUICK = ("-XX:TieredStopAtLevel=1", "-XX:ReservedCodeCacheSize=240m")

_HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage/enabled")
if _HUGE_PAGES.exists() and "[madvise]" in _HUGE_PAGES.read_text():
    QUICK += ("-XX:+UseTransparentHugePages",)
