#!/usr/bin/env bash
# Runs the Python steps of `up.sh`, from a venv with scikit-learn and pandas of each interpreter.
set -euo pipefail
(($# >= 2)) || { echo "usage, as root: ansible/tests/environment.sh WHEEL PYTHON…" >&2 && exit 2; }
wheel=$(realpath "$1") here=$(dirname "$(realpath "$0")") work=$(mktemp -d)
shift
trap '"$here/machines" down "$work/machines"; rm -rf "$work"' EXIT
"$here/machines" up 5 "$work/machines"

steps=(prepare search search_far detached daemons too_large)
for python; do
    printf '\n%s\n' "$python"
    "$python" -m venv --clear "$work/venv"
    pip=("$work/venv/bin/pip" --quiet --disable-pip-version-check)
    "${pip[@]}" install --no-compile --constraint "$here/../../python/requirements.txt" "$wheel" scikit-learn pandas
    "${pip[@]}" download --dest "$work/small" tabulate
    "$here/up.sh" "$work/venv/bin" "$work" "${steps[@]}"
    steps=(search)
done
