"""The programs, and the command with which each tool runs them."""

from dataclasses import dataclass
from pathlib import Path

PYTHON_FOLDER = Path(__file__).with_name("python")

#: The imports that the guides tell a user to change.
PORTS = {
    "from joblib import": "from allhands import",
    "from multiprocessing import Pool": "from allhands import Pool",
    "from concurrent.futures import ProcessPoolExecutor": (
        "from allhands import Executor as ProcessPoolExecutor"
    ),
}

#: What a program that reads files finds in `in`, at the small size.
FILES = 300


@dataclass(frozen=True)
class Program:
    name: str
    #: The programs of one kind share a goal, and a geometric mean.
    kind: str
    #: Lines for a shell, in which `$SIZE` is 1 or 10. `$RUST` is the executable of `bench/loops`.
    theirs: str
    ours: str
    script: str | None = None
    has_files: bool = False
    needs_cluster: bool = False

    def prepare(self, folder: Path, size: int) -> None:
        if self.script:
            original = (PYTHON_FOLDER / f"{self.script}.py").read_text()
            (folder / "original.py").write_text(original)
            (folder / "ported.py").write_text(ported(self.script, original))

        if self.has_files:
            (folder / "in").mkdir()
            for number in range(FILES * size):
                rows = (f"{number},{row},{row * number % 997}\n" for row in range(3_000))
                (folder / f"in/{number}.csv").write_text("".join(rows))


def ported(script: str, text: str) -> str:
    rewritten = PYTHON_FOLDER / f"{script}_ported.py"
    if rewritten.exists():
        return rewritten.read_text()

    for theirs, ours in PORTS.items():
        text = text.replace(theirs, ours)
    return text


def python(
    name: str, calls: str, ours: str = "python ported.py", has_files: bool = False
) -> Program:
    kind = f"Python, {calls} calls"
    return Program(name, kind, "python original.py $SIZE", f"{ours} $SIZE", name, has_files)


def rust(name: str, has_files: bool = False) -> Program:
    line = f'"$RUST" {name} $SIZE'
    return Program(name, "Rust", f"{line} rayon", f"{line} allhands", has_files=has_files)


def parallel(name: str, words: str, has_files: bool = False) -> Program:
    line = f"parallel -j2 {words}"
    return Program(name, "commands", line, f"allhands {line}", has_files=has_files)


PROGRAMS = [
    python("sweep", "short"),
    python("records", "short"),
    python("descent", "short"),
    python("spectra", "short"),
    python("invoices", "short"),
    python("checks", "short"),
    python("server", "short"),
    python("spelling", "short"),
    python("callbacks", "short"),
    python("evolution", "short"),
    python("bootstrap", "long"),
    python("groups", "long"),
    python("grid", "long", ours="python -m allhands original.py"),
    python("archive", "long", has_files=True),
    python("images", "long"),
    rust("collatz"),
    rust("sieves"),
    rust("words"),
    rust("blur"),
    rust("clusters"),
    rust("mining"),
    rust("frames"),
    rust("integral"),
    rust("tables", has_files=True),
    rust("neighbours"),
    parallel("echo", "echo {1} {2} ::: a b c ::: $(seq $((100 * SIZE)))"),
    parallel("sums", "-k sha256sum ::: in/*", has_files=True),
    parallel("gzip", "--joblog out/log 'gzip < {} > out/{/}.gz' ::: in/*", has_files=True),
    parallel("lines", "--line-buffer seq {} 20000 ::: $(seq $((30 * SIZE)))"),
    Program(
        "run",
        "commands",
        "python original.py",
        "allhands run --share . python ported.py",
        script="archive",
        has_files=True,
        needs_cluster=True,
    ),
]
