"""A program for `allhands run`. It does what `resumed.sh` does, but its tasks make the result."""
import os, pathlib, sys, time

import allhands

checkpoint = pathlib.Path("checkpoints/at")
if not checkpoint.exists():
    pathlib.Path("scratch").write_text("dropped")
    checkpoint.parent.mkdir(exist_ok=True)
    checkpoint.write_text(str(time.time_ns()))
    time.sleep(86400)


@allhands.task
def word():
    return os.environ["WORD"]


def finish(at):
    pathlib.Path("result").write_text(f"{at} {pathlib.Path('input').read_text()} {word()}")


print("resumed from", checkpoint.read_text())
allhands.Parallel()([allhands.delayed(finish)(checkpoint.read_text())])
sys.exit(7)
