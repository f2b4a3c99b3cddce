"""The check of the settings with which the Helm chart begins an upgrade."""

import pytest

from ops.machine import check_settings

REGISTRY = 'schema_registry_url = "http://127.0.0.1:1"\n[schema_registry]\n'


@pytest.fixture
def error_of(tmp_path, monkeypatch):
    """The message with which the check rejects this settings file, or None."""

    def error_of(text):
        (tmp_path / "rollforward.toml").write_text(text)
        monkeypatch.setenv("ROLLFORWARD_CONFIG", str(tmp_path / "rollforward.toml"))
        try:
            check_settings.main()
        except SystemExit as ended:
            return ended.code
        return None

    return error_of


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("snapshot_intervall_s = 60", "snapshot_intervall_s: unknown setting"),
        ("snapshot_minimum_age_s = 60", "snapshot_pin_life_s must not exceed"),
        ('[kafka]\n"sasl.pasword" = "hunter2"', "sasl.pasword"),
        ('[kafka]\n"security.protocol" = "hunter2"', "security.protocol"),
        (f'{REGISTRY}"basic.auth.userinfo" = "me:hunter2"', "basic.auth.userinfo"),
    ],
)
def test_a_wrong_setting_is_named_without_its_value(error_of, text, named):
    error = error_of(text)
    assert named in error and "hunter2" not in error


def test_kafkas_settings_from_a_secret_are_checked_too(error_of, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_KAFKA", '{"sasl.pasword": "hunter2"}')
    assert "sasl.pasword" in error_of('[kafka]\n"sasl.username" = "me"')


@pytest.mark.parametrize(
    "text",
    [
        '[kafka]\n"security.protocol" = "SSL"\n"ssl.ca.location" = "/missing"\n"message.max.bytes" = 2000000.0',
        '[kafka]\n"security.protocol" = "SASL_SSL"\n"sasl.mechanism" = "OAUTHBEARER"\noauth_cb = "missing:token"',
        '[kafka]\n"sasl.oauthbearer.method" = "oidc"\n"sasl.oauthbearer.metadata.authentication.type" = "aws_iam"',
        '[kafka]\n"plugin.library.paths" = "/missing"\n"a.plugins.own" = "1"',
        REGISTRY + "".join(f'"ssl.{file}.location" = "/missing"\n' for file in ("ca", "certificate", "key")),
    ],
)
def test_valid_settings_pass_without_the_files_and_modules_that_they_name(error_of, text):
    assert error_of(text) is None
