# Installs the command unless it is there, and lets it answer. Leaves nothing behind unless a plan has come.
trap '[ -e "$dir/plan.json" ] || remove 2>/dev/null' EXIT
trap 'exit 1' HUP PIPE TERM
elsewhere="or give another --host-dir"

system=$(uname -sm)
# shellcheck disable=SC2086 # a processor, a hash and a length for each build
set -- $builds
while [ $# -gt 0 ] && [ "Linux $1" != "$system" ]; do shift 3; done
[ $# -gt 0 ] ||
    fail "it runs $system, for which this command is not built; give a release for it as --archive, or run \`allhands up\` on a machine of its kind"
say "ok \"$1\""
hash=$2 bytes=$3 room=$((($3 + spare) / 1024))
output=$({ mkdir -p "$base" && { [ -d "$dir" ] || mkdir -m 700 "$dir"; }; } 2>&1) || fail "$output; mend that, $elsewhere"

check_version() { [ "${1##* }" = "$version" ] || fail "the --archive for $system has $1; give that of $version"; }
command=$dir/allhands-$hash
if [ -e "$command" ]; then
    # The archive of last time may be that of an older release.
    check_version "$("$command" --version 2>&1)"
else
    free=$(df -Pk "$dir" | { read -r _ && read -r _ _ _ free _ && echo "$free"; })
    [ "${free:-$room}" -ge "$room" ] ||
        fail "$base has $((free / 1024)) MiB free, and $((room / 1024)) are needed; make room, $elsewhere"
    say send
    output=$(head -c "$bytes" 2>&1 >"$dir/new") || fail "$base does not take the command ($output); make room, $elsewhere"
    [ "$(wc -c <"$dir/new")" -eq "$bytes" ] || fail "the copy of the command was cut short; try again"
    chmod 700 "$dir/new"
    output=$("$dir/new" --version 2>&1) || case $? in
    126) fail "programs cannot run in $base, which may be mounted noexec; give another --host-dir, as in /var/tmp" ;;
    *) fail "the command does not run there ($output); run \`packaging/dist\`, whose command needs only glibc 2.28, and add --archive target/dist/allhands-$version-$1.tar.gz" ;;
    esac
    check_version "$output"
    rm -f "$dir"/allhands-*
    mv "$dir/new" "$command"
fi
ln -sf "$command" "$dir/allhands"

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi; }
arm() {
    printf %s "$watchdog" | as_root tee /run/allhands-watchdog >/dev/null || return
    as_root systemctl stop allhands-watchdog 2>/dev/null
    as_root systemd-run --unit=allhands-watchdog --collect --property=Restart=on-failure /bin/sh /run/allhands-watchdog files "$base"
}
[ -z "$watchdog" ] || output=$(arm 2>&1 </dev/null) ||
    fail "--power-off needs systemd, and sudo without a password ($output); allow that, or leave the flag out"

# The step of a Slurm job ends with this shell, so it waits for the command also at SIGTERM.
"$command" host answer "$dir" ${address:+"$address"}
