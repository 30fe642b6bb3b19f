
# Runs a worker of allhands until it is idle, and removes its files. The token in it is a secret.
set -eu
# The last is the copy of `allhands up`.
for command in "$command" "$(command -v allhands)" "${HOME:-}/.local/bin/allhands" "${HOME:-}"/.allhands-*/allhands; do
    [ ! -x "$command" ] || break
done
[ -x "$command" ] || { echo "cannot find the command allhands on $(uname -n): copy it to ~/.local/bin" >&2 && exit 127; }
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/allhands-worker.XXXXXXXX")
trap 'chmod -R u+rwX "$dir"; rm -rf "$dir"' EXIT
# The worker gets the signal too, and drains.
trap : INT TERM
printf '%s' "$configuration" >"$dir/worker.toml"
"$command" worker --config "$dir/worker.toml" --dir "$dir/worker"
