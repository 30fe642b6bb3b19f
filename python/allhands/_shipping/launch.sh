# What a worker starts for a Python program: it becomes the interpreter of the environment that the worker has
# brought, or else finds or makes one.
# `_launcher.py` writes the variables before it.
set -eu

# Exit code 78 makes the worker report this message alone.
refuse() {
    echo "${ALLHANDS_PYTHON_TREE_ERROR:-$1}" >&2
    exit 78
}

# The worker may have come with the wheel: then the package, and perhaps uv, are beside it.
# One of an earlier release does not say where it is.
beside_worker=$(dirname "${ALLHANDS_WORKER_COMMAND:-$(readlink "/proc/$PPID/exe" || echo /usr/bin/allhands)}")
find_program() { PATH=$(dirname "$interpreter"):$beside_worker:$PATH command -v "$1"; }

# The worker's copy of the environment has the program's paths, or else lies below `root`.
root=${ALLHANDS_PYTHON_TREE_ROOT:-}
tree=${ALLHANDS_PYTHON_TREE_COPY:-$root}
of_program=$interpreter
[ "$tree" = "$root" ] || interpreter=$beside_worker/python$version
[ -x "$interpreter" ] || interpreter=$(find_program "python$version" || find_program python3) || interpreter=

if [ -n "$tree" ]; then
    # Tasks may import packages that were installed only on the workers.
    own=$([ -z "$interpreter" ] || "$interpreter" -c "$own_packages" 2>/dev/null) || true
    export ALLHANDS_PYTHON_OWN="${ALLHANDS_COVERED_PACKAGES:-}:$own" PYTHONUSERBASE="$root$user_base"
    # All copies share their bytecode, by the program's paths.
    export PYTHONPYCACHEPREFIX="${tree%/*}/bytecode${tree#"$root"}"
    [ -z "$ALLHANDS_PYTHON_TREE_LIBRARIES" ] || export LD_LIBRARY_PATH="$ALLHANDS_PYTHON_TREE_LIBRARIES${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    # Conda has written its own path into the files that would find these.
    [ -z "$conda" ] || export SSL_CERT_FILE="${SSL_CERT_FILE:-$root$conda/ssl/cacert.pem}" PYTHONTZPATH="${PYTHONTZPATH:-$root$conda/share/zoneinfo}"
    interpreter=$root$of_program
elif [ -n "$metadata" ]; then
    # The user of tasks may have no home.
    home=${ALLHANDS_ENVIRONMENTS:-/var/tmp/allhands-python-$(id -u)}
    (umask 077 && mkdir -p "$home") || refuse "cannot create $home: set ALLHANDS_ENVIRONMENTS to another folder"
    [ "$(stat -c %u "$home")" = "$(id -u)" ] || refuse "$home belongs to another user: remove it"
    folder=$home/$digest-$(uname -m)
    if [ ! -e "$folder/ready" ]; then
        uv=$(find_program uv) || refuse "the script declares dependencies, and this worker has no uv to install them: put it into /usr/local/bin"
        (
            flock 9
            [ ! -e "$folder/ready" ] || exit 0
            export UV_CACHE_DIR="${UV_CACHE_DIR:-$home/cache}" UV_PYTHON_INSTALL_DIR="${UV_PYTHON_INSTALL_DIR:-$home/python}"
            rm -rf "$folder" &&
                PATH=$(dirname "${interpreter:-/usr/bin/python3}"):$PATH "$uv" venv --quiet --no-project --python "$version" "$folder" &&
                printf '%s\n' "$metadata" >"$folder/script.py" &&
                printf '%s\n' "$constraints" >"$folder/constraints.txt" &&
                "$uv" pip install --quiet --python "$folder/bin/python" -r "$folder/script.py" -c "$folder/constraints.txt" allhands &&
                touch "$folder/ready"
        ) 9>"$folder.lock" || refuse "uv could not install the dependencies that the script declares"
    fi
    interpreter=$folder/bin/python
elif [ "$interpreter" = "$of_program" ] && [ -n "${ALLHANDS_LIBRARY_PATH:-}" ]; then
    # A Python from `module load` finds its libraries only so.
    export LD_LIBRARY_PATH="$ALLHANDS_LIBRARY_PATH${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
fi

[ -n "$interpreter" ] || refuse "this worker has no Python: install Python $version and allhands on it"
# The worker knows its executor by the number of this process.
exec "$interpreter" -c "$code"
