#!/usr/bin/env bash
# Measures a scikit-learn search on three machines without Python: its first run, the next, and one after an installation.
set -euo pipefail
(($# >= 2)) || { echo "usage, as root: ansible/tests/environment.sh WHEEL PYTHON…" >&2 && exit 2; }
wheel=$(realpath "$1") here=$(dirname "$(realpath "$0")") work=$(mktemp -d)
shift
trap '"$here/machines" down "$work/machines"; rm -rf "$work"' EXIT
cd "$work"
unset PYTHONDONTWRITEBYTECODE

cat >helper.py <<'END'
import pandas
from sklearn.base import BaseEstimator, TransformerMixin
class Center(TransformerMixin, BaseEstimator):
    def fit(self, x, y=None):
        self.mean_ = pandas.DataFrame(x).mean()
        return self
    def transform(self, x):
        return (pandas.DataFrame(x) - self.mean_).to_numpy()
END
cat >search.py <<'END'
import allhands, helper
from sklearn import datasets, model_selection, pipeline, svm
def search():
    model = pipeline.make_pipeline(helper.Center(), svm.SVC())
    grid = model_selection.GridSearchCV(model, {"svc__C": [0.1, 1, 3, 10]})
    return list(grid.fit(*datasets.load_iris(return_X_y=True)).cv_results_["mean_test_score"])
with allhands.joblib():
    found = search()
assert found == search()
END

on() { "${inside[@]}" ssh -F machines/ssh "node-$1" "$2"; }
start() { on "$1" "systemd-run --quiet --uid user --working-directory /home/user /home/user/allhands $2"; }
sent() { "${inside[@]}" cat /sys/class/net/machines/statistics/tx_bytes; }
install() { venv/bin/pip install --quiet --disable-pip-version-check --constraint "$here/../../python/requirements.txt" "$@"; }
measure() {
    local before TIMEFORMAT="  $1: %1R s"
    before=$(sent)
    time ALLHANDS_CLUSTER=$work/cluster timeout 600 "${inside[@]}" venv/bin/python search.py
    echo "    $((($(sent) - before) / 1000)) kB sent"
}

for python; do
    rm -rf venv cluster
    "$python" -m venv venv
    install "$wheel" scikit-learn pandas
    venv/bin/allhands init cluster --at 10.77.0.11:7100 --workers 3 >/dev/null
    "$here/machines" up 3 machines
    read -ra inside < <(sed -n "s/^MACHINES_INSIDE='\(.*\)'/\1/p" machines/env)
    for node in 1 2 3; do
        on $node "rm -rf /usr/bin/python3* /usr/lib/python3* /usr/lib/*/libpython* /usr/lib/*/libsqlite3*; useradd -m user"
        tar -c cluster -C venv/bin allhands | on $node "tar -x -C /home/user && chown -R user /home/user"
        start $node "worker --coordinators 10.77.0.11:7100 --identity cluster/worker-$node --dir worker --slots 1"
    done
    start 1 "coordinator --id 1 --identity cluster/coordinator-1 --listen 10.77.0.11:7100 --dir coordinator --members 1=10.77.0.11:7100"
    tries=0
    until [[ $("${inside[@]}" venv/bin/allhands status --json --cluster cluster 2>/dev/null | grep -o 'node-[0-9]' | sort -u | wc -l) == 3 ]]; do
        ((++tries < 300)) || { echo "the workers have not joined" >&2 && exit 1; }
        sleep 0.2
    done
    echo "$python"
    measure "first run"
    measure "again"
    install tabulate
    measure "after installing tabulate"
    "$here/machines" down machines
done
