"""A long-lived process starts each installed Java only once to examine it."""

from infra.java import find_java

JAVA = """#!/bin/sh
echo started >> {home}/starts
echo '    java.home = {home}' >&2
echo '    java.specification.version = {version}' >&2
"""


def test_a_java_is_probed_again_only_after_it_has_changed(tmp_path):
    java, environ = tmp_path / "bin" / "java", {"JAVA_HOME": str(tmp_path)}
    java.parent.mkdir()
    java.touch(0o700)
    for version in (17, 21):
        # File times have the resolution of the kernel's tick.
        before = java.stat().st_ctime_ns
        while java.stat().st_ctime_ns == before:
            java.write_text(JAVA.format(home=tmp_path, version=version))
        assert [version] * 3 == [find_java(tmp_path, environ=environ).version for _ in range(3)]
    assert 2 == len((tmp_path / "starts").read_text().split())
