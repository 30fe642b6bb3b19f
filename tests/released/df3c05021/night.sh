# A program for `allhands run --share .`. It prints to both streams, and replaces, removes and adds files. Its output and its files hold the
# moment at which it ran. It pauses for long enough to be saved.
at=$(date +%s%N)
echo "began at $at"
echo "a warning" >&2
seq 20000
echo "$at" >>replaced
rm removed
mkdir new
yes "$at" | head -n 100000 >new/large
sleep 8
echo "$at" >new/tool
chmod 750 new/tool
touch --date=@1000000000.123456789 new/tool
exit 7
