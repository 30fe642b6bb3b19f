{{- $name := .Release.Name }}{{ $scales := false }}
{{- range $key, $given := .Values.pools }}
{{- $pool := mergeOverwrite (deepCopy $.Values.workers) $given }}
{{- $resources := $given.resources | default $pool.resources }}
{{- $requests := $resources.requests | default dict | deepCopy }}{{ $limits := $resources.limits | default dict }}
{{- range $resource, $amount := dict "cpu" "250m" "memory" "2Gi" "ephemeral-storage" "10Gi" }}
  {{- if not (or (get $requests $resource) (get $limits $resource)) }}{{ $_ := set $requests $resource $amount }}{{ end }}
{{- end }}
{{- $_ := set $pool "resources" (dict "requests" $requests "limits" $limits) }}
{{- $_ := set $pool "amounts" (mergeOverwrite (dict) $requests $limits) }}
{{- $_ := set $pool "securityContext" (include "allhands.workerSecurity" (list $ $pool) | fromJson) }}
{{- if $pool.arch }}{{ $_ := set $pool.nodeSelector "kubernetes.io/arch" $pool.arch }}{{ end }}
{{- $more := sub $pool.max $pool.min }}
{{- if and (int $pool.max) (lt $more 0) }}{{ fail (printf "the pool %s has a max below its min of %d" $key (int $pool.min)) }}{{ end }}
{{- if contains "--slots" (join " " $pool.flags) }}{{ fail (printf "the pool %s has --slots among its flags: set the cpu of its resources instead" $key) }}{{ end }}
{{- $fixed := printf "worker-%s" $key }}{{ $scaled := printf "scaled-%s" $key }}{{ $scaler := printf "scaler-%s" $key }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ include "allhands.metadata" (list $ $fixed) }}
spec:
  replicas: {{ $pool.min }}
  # Time for a new worker to fetch programs, before the next old one stops.
  minReadySeconds: 10
  # One may stop first, for a pool that fills its nodes. A lone worker stays until its successor can take its arrays.
  strategy: {rollingUpdate: {maxSurge: 25%, maxUnavailable: {{ ternary 1 0 (gt (int $pool.min) 1) }}}}
  selector: {matchLabels: {{ include "allhands.labels" (list $ $fixed) }}}
  template:
    {{- include "allhands.worker" (list $ $pool $fixed false) | nindent 4 }}
{{- $_ := merge $pool.podAnnotations (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "false" "karpenter.sh/do-not-disrupt" "true") }}
---
# Each further worker is a Job, which ends when the worker is idle. Scaling the Deployment down would pick busy ones too,
# and so would an autoscaler of nodes, without these annotations. The Jobs go with this template, so it stays if the pool stops growing.
apiVersion: v1
kind: PodTemplate
metadata: {{ include "allhands.metadata" (list $ $scaled) }}
template:
  {{- include "allhands.worker" (list $ $pool $scaled true) | nindent 2 }}
{{- if gt $more 0 }}{{ $scales = true }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ include "allhands.metadata" (list $ $scaler) }}
spec:
  selector: {matchLabels: {{ include "allhands.labels" (list $ $scaler) }}}
  template:
    {{- include "allhands.pod" (list $ $.Values.coordinators $scaler) | nindent 4 }}
      serviceAccountName: {{ $name }}-scaler
      containers:
        - name: scaler
          {{- include "allhands.container" (list $ "") | nindent 10 }}
          args:
            - scale
            - --cluster=/run/allhands
            - --patience=5min
            - --pool={{ $name }}-{{ $scaled }}
            - --max={{ $more }}
            - --idle-timeout={{ $pool.idleTimeout }}
            - --start-timeout={{ $pool.startTimeout }}
            {{- include "allhands.offer" $pool | nindent 12 }}
            {{- if $pool.arch }}
            - --arch={{ get (dict "amd64" "x86_64" "arm64" "aarch64") $pool.arch }}
            {{- end }}
            - --
            - allhands
            - kubernetes
            - start
            - {{ $name }}-{{ $scaled }}
            - --start-timeout={{ $pool.startTimeout }}
          resources: {{ toJson $.Values.scalers.resources }}
          volumeMounts: [{name: admin, mountPath: /run/allhands, readOnly: true}, {name: tmp, mountPath: /tmp}]
      volumes: [{name: admin, secret: {secretName: {{ $name }}-admin}}, {name: tmp, emptyDir: {}}]
{{- end }}
{{- end }}
{{- if $scales }}
---
{{ include "allhands.account" (list $ "scaler") }}
rules:
  - {apiGroups: [""], resources: [podtemplates], verbs: [get]}
  - {apiGroups: [""], resources: [pods, events], verbs: [list]}
  - {apiGroups: [batch], resources: [jobs], verbs: [create, list, delete]}
{{- end }}
