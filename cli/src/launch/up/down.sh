# Ends the daemons of this host, and removes its directory.
if [ -x "$dir/allhands" ]; then
    output=$("$dir/allhands" host end "$dir" 2>&1) || fail "$output"
fi
output=$(remove 2>&1)
[ ! -e "$dir" ] || fail "$output; remove $dir by hand"
say ok null
