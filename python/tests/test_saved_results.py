"""Tests that `allhands cache export` and `import` move named runs and cached results."""

import subprocess
from contextlib import ExitStack

import pytest
from support import COMMAND, DevCluster, hiding

SWEEP = """
    import sys, uuid
    import numpy as np
    from allhands import Memory, Parallel, delayed, task

    def value(n):
        return [bytes([n]) * 100, bytes([n]) * 2_000_000, np.full(250_000, n)][n % 3]

    def stamped(n):
        return uuid.uuid4().hex, value(n)

    @task(cache=True)
    def cached(n):
        return stamped(n)

    remembered = Memory("memory", verbose=0).cache(stamped)
    calls = [delayed(stamped)(n) for n in range(int(sys.argv[1]))]
    for n, named in enumerate(Parallel(2, name="sweep")(calls)):
        for stamp, result in [named, cached(n), remembered(n)]:
            assert bytes(result) == bytes(value(n))
            print(stamp)
"""

SWEEP_WITH_FILES = """
    import sys, uuid
    from pathlib import Path
    from allhands import Parallel, delayed, init, task

    def content(n):
        return bytes([n]) * [100, 2_000_000][n % 2]

    def save(n):
        Path(f"out/{n}").write_bytes(content(n))
        return uuid.uuid4().hex

    calls = range(int(sys.argv[1]))
    Path("data").mkdir(exist_ok=True)
    Path("out").mkdir(exist_ok=True)
    # The first three run without a cluster, where results are stored without their files.
    for n in calls[3:]:
        Path(f"out/{n}").unlink(missing_ok=True)
    init(share=["data"], outputs=["out"])
    print(*Parallel(2, name="sweep")(delayed(save)(n) for n in calls))
    assert all(Path(f"out/{n}").read_bytes() == content(n) for n in calls)
"""


SCRIPTS = {
    "values": SWEEP,
    "share": SWEEP_WITH_FILES,
    "outputs": SWEEP_WITH_FILES.replace('share=["data"], ', ""),
    "cached with files": SWEEP_WITH_FILES.replace(
        'Parallel(2, name="sweep")(delayed(save)(n) for n in calls)',
        "map(task(cache=True)(save), calls)",
    ),
}


@pytest.mark.nightly
@pytest.mark.usefixtures("_user_namespaces")
@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_no_finished_call_runs_again_after_an_import(
    monkeypatch, program, project, tmp_path, script
):
    file = tmp_path / "saved"
    command = [*hiding([project]), COMMAND]
    earlier = []
    for step, is_remote in enumerate([False, True, True, False]):
        place = tmp_path / str(step)
        place.mkdir()
        monkeypatch.setenv("ALLHANDS_CACHE", str(place / "cache"))
        monkeypatch.delenv("ALLHANDS_CLUSTER", raising=False)
        with ExitStack() as stack:
            if is_remote:
                cluster = stack.enter_context(
                    DevCluster(place, 1, "--apart", command=command, workers=1)
                )
                monkeypatch.setenv("ALLHANDS_CLUSTER", str(cluster.directory))
            if earlier:
                subprocess.run([COMMAND, "cache", "import", file], check=True)
            stamps = program(script, str(3 * 2**step)).stdout.split()
            assert len(stamps) > len(earlier)
            assert stamps[: len(earlier)] == earlier, step
            earlier = stamps
            subprocess.run([COMMAND, "cache", "export", file, "--overwrite"], check=True)


@pytest.mark.parametrize("count", [1, 5000])
def test_tasks_find_what_a_program_with_outputs_has_cached(program, count):
    program(f"""
        import uuid
        from allhands import init, task
        init(outputs=map(str, range({count})))
        @task(cache=True)
        def stamp():
            return uuid.uuid4()
        assert stamp() == task(lambda: stamp())()
    """)


@pytest.mark.parametrize("cache", [True, 3600])
def test_results_under_the_released_keys_without_outputs_are_found_on_request(program, cache):
    text = f"""
        import uuid
        from allhands import init, task
        from allhands._caching import _cache, _fallback_keys
        @task(cache={cache})
        def stamp(n):
            return uuid.uuid4()

        init(outputs=["out"])
        [key, *_] = _fallback_keys.ReleasedCall(stamp._caching, stamp.func, dict(n=0)).task_keys("")
        assert stamp._caching.entry(_cache.Address("", None, key)).store("released", 0)

        nested = task(lambda n: stamp(n))
        assert "released" == stamp(0) == nested(0)
        assert "released" != nested(1) == stamp(1)
    """
    program(text, ALLHANDS_RESUME="any-build")
