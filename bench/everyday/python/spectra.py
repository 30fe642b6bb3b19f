"""A cached function takes and returns arrays of 16 KB. Two calls in three are hits."""

import sys
import uuid

import numpy as np
from joblib import Memory


@Memory(f"cache-{uuid.uuid4()}", verbose=0).cache
def spectrum(signal, window="hanning"):
    return np.abs(np.fft.fft(signal * getattr(np, window)(len(signal))))


signals = np.random.default_rng(0).normal(size=(300 * int(sys.argv[1]), 2_048))
for _ in range(3):
    print(sum(spectrum(signal).argmax() for signal in signals))
