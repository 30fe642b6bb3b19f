# shellcheck shell=bash
# What the scripts of this folder share. They run in the root of the repository.

step() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }

as_root() {
    if ((EUID == 0)); then "$@"; else sudo --preserve-env env "PATH=$PATH" "$@"; fi
}

# from_debian COMMAND PACKAGE…: installs the packages if the command is missing.
from_debian() {
    command -v "$1" >/dev/null && return
    as_root apt-get update
    as_root apt-get install --yes --no-install-recommends "${@:2}"
}

# from_conda COMMAND VERSION [PACKAGE]: the same, into target/.
from_conda() {
    command -v "$1" >/dev/null && return
    local prefix=$PWD/target/$1-$2
    [[ -x $prefix/bin/$1 ]] || micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "${3:-$1}=$2"
    PATH=$PATH:$prefix/bin
}

deny() {
    from_conda cargo-deny 0.19.0
    cargo deny check --hide-inclusion-graph "$@"
}

# use_venv NAME ARGUMENT…: has pip install these into target/NAME, and puts that first on the PATH.
use_venv() {
    python3 -m venv "target/$1"
    "target/$1/bin/pip" install --quiet --no-compile "${@:2}"
    PATH=$PWD/target/$1/bin:$PATH
}

# Has tests report their skips to a new file, for `.ci/skips`.
collect_skips() {
    mkdir -p target
    export TEST_SKIPS_FILE=$PWD/target/skips
    : >"$TEST_SKIPS_FILE"
}

# Installs the programs that tests start.
install_test_tools() {
    from_debian cc gcc libc6-dev
    from_debian xz xz-utils
    from_debian ip iproute2
    from_debian mkfs.ext4 e2fsprogs
}
