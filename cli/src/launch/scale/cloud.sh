# The machine is there for the worker alone: it powers off when that has left, or cannot join.
trap '[ $? = 0 ] || systemctl poweroff' EXIT
mkdir -p /etc/systemd/system/allhands-worker.service.d
printf '[Unit]\nSuccessAction=poweroff\nFailureAction=poweroff\n' >/etc/systemd/system/allhands-worker.service.d/scale.conf
systemctl daemon-reload

