# Finds the directory of this host. Lines that begin with "allhands: " are answers.
say() { printf '\nallhands: %s\n' "$*"; }
fail() { say "failed $(printf %s "$*" | tr '\n' ' ')"; exit 1; }
remove() { find "$dir" -type d \( -perm -500 -o -exec chmod u+rx {} \; \) -exec chmod u+w {} + ; rm -rf -- "$dir"; }

# Containers share the boot id, and clones the name.
say "machine $(uname -n) $(cat /proc/sys/kernel/random/boot_id)"

if [ -n "$job" ]; then
    # These come from the login on which `srun` was called.
    unset SSH_CONNECTION XDG_SESSION_ID
    base=${base:-${TMPDIR:-/tmp}}
elif [ -z "$base" ]; then
    # The log and the store need a local disk.
    case $(stat -f -c %T "$HOME" 2>/dev/null) in
    '' | nfs* | lustre | gpfs | fhgfs | cifs | smb* | ceph | afs | panfs) base=/var/tmp ;;
    *) base=$HOME ;;
    esac
fi
case $base in /*) ;; \~) base=$HOME ;; *) base=$HOME/${base#\~/} ;; esac
dir=$base/$name
if [ -L "$dir" ] || { [ -e "$dir" ] && [ -z "$(find "$dir" -prune -user "$(id -u)")" ]; }; then
    fail "$dir belongs to somebody else; give another --host-dir"
fi
