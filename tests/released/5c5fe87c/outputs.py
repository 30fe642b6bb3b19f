"""A named run whose tasks read, replace, make and remove files in a shared folder. Each file that they write holds the moment at which it was
written: the same contents mean that it was found."""
import pathlib, time
from datetime import timedelta

import allhands

folder = pathlib.Path("out")
if not any(folder.iterdir()):
    for name, text in {"1.in": "1", "150000.in": "150000", "1.out": "old", "untouched": "mine"}.items():
        (folder / name).write_text(text)
allhands.init(share=["out"])


def convert(name):
    at = time.time_ns()
    source = folder / f"{name}.in"
    source.with_suffix(".out").write_bytes(at.to_bytes(8, "little") * int(source.read_text()))
    source.unlink()
    return at


print(allhands.Parallel(name="outputs", keep=timedelta(weeks=500))(allhands.delayed(convert)(n) for n in ("1", "150000")))
