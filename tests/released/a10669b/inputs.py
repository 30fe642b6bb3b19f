"""Writes the files that the programs read into the working directory, always the same."""

import random
from pathlib import Path

WORDS = "all hands on deck the ship sails north with rope tar and bread for forty men"
rng = random.Random(7)

texts = Path("texts")
texts.mkdir()
for n in range(12):
    (texts / f"t{n:02}.txt").write_text(" ".join(rng.choice(WORDS.split()) for _ in range(2000)))
(texts / "empty.txt").touch()
(texts / "latin1.txt").write_text("blåbær rødgrød", encoding="latin-1")

with open("sales.csv", "w") as sales:
    sales.write("city,product,amount,date\n")
    for _ in range(200_000):
        city = rng.choice(["Bergen", "Oslo", "Lima", "Kyoto"])
        product = rng.choice(["rye", "milk", "salt"])
        amount = rng.uniform(1, 99)
        month, day = rng.randint(1, 12), rng.randint(1, 28)
        sales.write(f"{city},{product},{amount:.2f},2026-{month:02}-{day:02}\n")
