
# Runs a worker of allhands until it is idle, and removes its files. The token in it is a secret.
set -eu
[ -x "$command" ] || command=allhands
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/allhands-worker.XXXXXXXX")
trap 'chmod -R u+rwX "$dir"; rm -rf "$dir"' EXIT
# The worker gets the signal too, and drains.
trap : INT TERM
printf '%s' "$configuration" >"$dir/worker.toml"
"$command" worker --config "$dir/worker.toml" --dir "$dir/worker"
