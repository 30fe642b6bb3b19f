"""Embeds each line of a file: `python embeddings.py texts.txt vectors.npy`.

It needs sentence-transformers, but only on this machine. The model's weights travel to each worker
once. The run has a name, so after an interruption it computes only what is missing.
"""

import sys
from pathlib import Path

import numpy as np
from sentence_transformers import SentenceTransformer

from allhands import Parallel, delayed

TEXTS_PER_CALL = 32

source, target = sys.argv[1:]
texts = Path(source).read_text().splitlines()
model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")

encode = delayed(model.encode)
calls = [encode(texts[at : at + TEXTS_PER_CALL]) for at in range(0, len(texts), TEXTS_PER_CALL)]
vectors = []
for some in Parallel(name="embeddings", return_as="generator")(calls):
    vectors.extend(some)
    print(f"{len(vectors)} of {len(texts)}")
np.save(target, vectors)
