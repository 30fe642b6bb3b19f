# Lets workers copy the command that `allhands up` will install.
echo "restrict,command=\"cat .allhands-*/allhands\" $fetch_public" >>"$home/.ssh/authorized_keys"

# This comes last, because `allhands up` logs in as soon as it sees this key.
(umask 077 && echo "$host_key" >/etc/ssh/ssh_host_ed25519_key)
echo "$host_public" >/etc/ssh/ssh_host_ed25519_key.pub
# The name of the service differs, and one that has not started yet needs no reload.
systemctl try-reload-or-restart ssh || systemctl try-reload-or-restart sshd || true
