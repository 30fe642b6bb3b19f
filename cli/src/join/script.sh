
# Makes this machine a worker of allhands at its first boot. The token in it is a secret.
set -eu

# An image may have the release already.
if ! command -v allhands >/dev/null; then
    [ -n "$archive" ] || { echo "this image lacks allhands: build it in, or make this script with --archive URL" >&2; exit 1; }
    curl --fail --silent --show-error --location --retry 10 --output /tmp/allhands.tar.gz "$archive"
    tar --extract --gzip --file=/tmp/allhands.tar.gz --directory=/ --no-overwrite-dir
    rm /tmp/allhands.tar.gz
    systemd-sysusers
    systemctl daemon-reload
fi

mkdir -p /etc/allhands
(umask 077 && printf '%s' "$configuration" >/etc/allhands/worker.toml)

# What the worker has not begun when the cloud announces the end runs elsewhere.
if [ -n "$notice" ]; then
    printf 'until\n%sdo sleep 5; done\nsystemctl stop allhands-worker\n' "$notice" >/etc/allhands/notice
    cat >/etc/systemd/system/allhands-notice.service <<'END'
[Unit]
Description=drains the worker of allhands when the cloud is about to take this machine away
After=allhands-worker.service

[Service]
ExecStart=/bin/sh /etc/allhands/notice

[Install]
WantedBy=multi-user.target
END
    systemctl enable --now --no-block allhands-notice
fi

# What is printed here is on the console of the machine, which clouds show.
systemctl enable --now allhands-worker && exit
echo "this machine has not joined the cluster yet:" >&2
journalctl --unit=allhands-worker --output=cat --lines=5 >&2
exit 1
