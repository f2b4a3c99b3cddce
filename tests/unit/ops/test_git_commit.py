"""The git commit that a revision records."""

import subprocess

import pytest

from ops.actions.git_commit import commit_of, web_address
from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.revisions import GitCommit, revisions_of, with_git, with_history


@pytest.mark.parametrize(
    ("remote", "page"),
    [
        ("https://git.example.com/shop/jobs.git", "https://git.example.com/shop/jobs/commit/1f"),
        ("https://ci:s3cr@t@git.example.com:8443/a/b/jobs/", "https://git.example.com:8443/a/b/jobs/commit/1f"),
        ("git@git.example.com:shop/jobs.git", "https://git.example.com/shop/jobs/commit/1f"),
        ("ssh://git@git.example.com:2222/shop/jobs.git", "https://git.example.com/shop/jobs/commit/1f"),
        ("https://git.example.com/shop/jobs.git?token=s3cret", ""),
        ("https://ci:pass/word@git.example.com/jobs", ""),
        ("https://git.example.com/a)[b](c", ""),
        ("git@example.com-work:shop/jobs.git", ""),
        ("work:shop/jobs.git", ""),
        ("/srv/jobs.git", ""),
        ("", ""),
    ],
)
def test_only_a_known_form_of_remote_gives_a_link_and_that_has_no_login(remote, page):
    assert page == web_address(remote, "1f")


def test_a_checkout_is_modified_by_code_but_not_by_the_files_that_its_jobs_write(tmp_path):
    def git(*words):
        command = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@example.com", *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    job, ignored = tmp_path / "job [1].py", tmp_path / "installed.py"
    for file, text in ((job, "a"), (ignored, ""), (tmp_path / ".gitignore", ignored.name)):
        file.write_text(text)
    assert commit_of(job) is None
    git("init")
    assert commit_of(job) is None
    git("add", ".")
    git("commit", "-m", "first")
    (tmp_path / ".rollforward").mkdir()
    for name in ("rows.parquet", ".rollforward/unpacked.py"):
        (tmp_path / name).touch()
    assert GitCommit(git("rev-parse", "HEAD")) == commit_of(job)
    assert commit_of(ignored) is None
    assert commit_of(job, [tmp_path / "rows.parquet"]).is_modified
    (tmp_path / "helper.py").touch()
    assert commit_of(job).is_modified
    (tmp_path / "helper.py").unlink()
    job.write_text("b")
    assert commit_of(job).is_modified


def test_a_revert_keeps_the_commit_of_its_code():
    first = with_git({**empty_body(1.0), "sql": "a"}, GitCommit("1" * 40))
    second = with_git(
        with_history(old=first, new={**first, "sql": "b", "revision": 2}, reverts_to=None), GitCommit("2", True)
    )
    third = with_history(old=second, new={**first, "revision": 3}, reverts_to=1)
    texts = [each.summary.partition(" from ")[2] for each in revisions_of(third)]
    assert ["commit 1111111", "commit 2 with modified files", "commit 1111111, a revert to 1"] == texts
