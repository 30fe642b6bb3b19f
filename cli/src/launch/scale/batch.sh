
# Runs a worker of allhands until it is idle, and removes its files. The token in it is a secret.
set -eu
# The last is the copy of `allhands up`.
for command in "$command" "$(command -v allhands)" "${HOME:-}/.local/bin/allhands" "${HOME:-}"/.allhands-*/allhands; do
    # A shared home directory may have it for another processor.
    ! "$command" --version >/dev/null 2>&1 || break
done
[ -x "$command" ] || { echo "cannot find the command allhands on $(uname -n): copy it to ~/.local/bin" >&2 && exit 127; }
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/allhands-worker.XXXXXXXX")
trap 'chmod -R u+rwX "$dir"; rm -rf "$dir"' EXIT
stops=
trap stops=yes INT TERM
printf '%s' "$configuration" >"$dir/worker.toml"
"$command" worker --config "$dir/worker.toml" --dir "$dir/worker" &
[ -n "$stops" ] || { wait $! && exit; } || code=$?
[ -n "$stops" ] || exit "$code"
# A container signals only this shell, and Slurm the worker too. A second SIGTERM would end it at once, so it gets SIGURG.
while kill -s URG $! 2>/dev/null; do sleep 0.2 || true; done
wait $!
