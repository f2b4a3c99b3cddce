"""Iceberg's sink names its files by Spark's task ids."""

from pipelines.spark.task_ids import randomize_task_ids, skip_task_ids


def test_a_scheduler_skips_task_ids_once_and_repeats_none(session):
    context, firsts = session.sparkContext, []
    for _ in range(2):
        # As in a new context. No task has had this id.
        skip_task_ids(context, 10**9 - skip_task_ids(context, 0))
        randomize_task_ids(context)
        firsts.append(first := skip_task_ids(context, 0))
        session.range(0, 3, 1, 3).collect()
        # A restart of the query.
        randomize_task_ids(context)
        assert first + 3 == skip_task_ids(context, 0)
    assert len({10**9, *firsts}) == 3
