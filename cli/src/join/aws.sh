# AWS answers 404 until this machine has a notice.
ask() { curl --silent --fail --noproxy '*' --max-time 10 "$@"; }
token=$(ask --request PUT --header X-aws-ec2-metadata-token-ttl-seconds:60 "$metadata/latest/api/token") &&
    ask --header "X-aws-ec2-metadata-token:$token" "$metadata/latest/meta-data/spot/instance-action" >/dev/null
