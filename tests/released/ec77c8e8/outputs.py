"""A named run whose tasks read, replace, make and remove files in a shared folder, and set their times and permissions. Each file that they
write holds the moment at which it was written: the same contents mean that it was found."""
import os, pathlib, time
from datetime import timedelta

import allhands

folder = pathlib.Path("out")
if not any(folder.iterdir()):
    for name, text in {"1.in": "1", "150000.in": "150000", "1.out": "old", "untouched": "mine"}.items():
        (folder / name).write_text(text)
allhands.init(share=["out"])


def convert(name):
    at = time.time_ns()
    source, made = folder / f"{name}.in", folder / f"{name}.out"
    made.write_bytes(at.to_bytes(8, "little") * int(source.read_text()))
    made.chmod(0o750)
    os.utime(made, ns=(0, 1_000_000_000_123_456_789))
    source.unlink()
    return at


print(allhands.Parallel(name="outputs", keep=timedelta(weeks=500))(allhands.delayed(convert)(n) for n in ("1", "150000")))
print([(oct(file.stat().st_mode), file.stat().st_mtime_ns) for file in sorted(folder.glob("*.out"))])
