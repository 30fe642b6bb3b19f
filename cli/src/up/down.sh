# Ends the daemons of this host, and removes its directory.
if [ -x "$dir/allhands" ]; then
    said=$("$dir/allhands" host end "$dir" 2>&1) || fail "$said"
fi
said=$(remove 2>&1)
[ ! -e "$dir" ] || fail "$said; remove $dir by hand"
say ok null
