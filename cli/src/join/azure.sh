# Azure sends each event to all machines of a group, and names those concerned in Resources. Its first answer may take two minutes.
ask() { curl --silent --fail --noproxy '*' --max-time 150 --header Metadata:true "$metadata/metadata/$1"; }
# An event has no objects inside it, so each becomes one line.
name=$(ask 'instance/compute/name?api-version=2021-02-01&format=text') &&
    ask 'scheduledevents?api-version=2020-07-01' | tr -d '[:space:]' | tr '}' '\n' |
    sed -n '/"EventType":"Preempt"/s/.*"Resources":\[\([^]]*\).*/\1/p' | grep -qiF "\"$name\""
