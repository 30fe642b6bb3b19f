{{/* The flags that say what each worker of a pool offers. `allhands scale` takes the same. */}}
{{- define "allhands.offer" -}}
{{- $cpu := toString .amounts.cpu -}}
- --slots={{ divf (trimSuffix "m" $cpu) (ternary 1000 1 (hasSuffix "m" $cpu)) | floor | max 1 }}
- --resource=memory={{ .amounts.memory }}B
{{- range $resource, $count := .amounts }}
{{- if and (hasSuffix "/gpu" $resource) (int $count) }}
- --resource=gpu={{ $count }}
{{- end }}
{{- end }}
{{- range $resource, $count := .offers }}
- --resource={{ $resource }}={{ int $count }}
{{- end }}
{{- end }}

{{/*
The security context of the pods of (list $ POOL). Kubernetes gives every file on a pod's writable volumes to its fsGroup, for good. So a
pool that mounts a claim is only a member of the default group, unless it has an ephemeral volume, which it could not write otherwise.
*/}}
{{- define "allhands.workerSecurity" -}}
{{- $context := (first .).Values.securityContext | default dict | deepCopy }}{{ $pool := last . }}
{{- $hasClaim := false }}{{ $hasEphemeral := false }}
{{- range $pool.volumes }}
  {{- if and .persistentVolumeClaim (not .persistentVolumeClaim.readOnly) }}{{ $hasClaim = true }}{{ end }}
  {{- if .ephemeral }}{{ $hasEphemeral = true }}{{ end }}
{{- end }}
{{- if and $hasClaim (not $hasEphemeral) (eq (int $context.fsGroup) 65534) }}
  {{- $context = set (omit $context "fsGroup") "supplementalGroups" (append ($context.supplementalGroups | default list) 65534) }}
{{- end }}
{{- range $key, $value := $pool.securityContext }}{{ $_ := set $context $key $value }}{{ end }}
{{- toJson $context }}
{{- end }}

{{/* The template of a worker's pod, of (list $ POOL COMPONENT IS_JOB). */}}
{{- define "allhands.worker" -}}
{{- $root := first . }}{{ $pool := index . 1 }}{{ $isJob := last . -}}
{{ include "allhands.pod" (initial .) }}
  automountServiceAccountToken: false
  restartPolicy: {{ ternary "Never" "Always" $isJob }}
  terminationGracePeriodSeconds: {{ int $pool.terminationGracePeriodSeconds }}
  containers:
    - name: worker
      {{- include "allhands.container" (list $root $pool.image) | nindent 6 }}
      args:
        - worker
        - --config=/run/allhands/worker.toml
        - --name=$(ALLHANDS_POD)
        - --dir=/var/lib/allhands/worker
        - --data-listen=0.0.0.0:7102
        - --http=0.0.0.0:9100
        {{- if not (contains "--store-bytes" (join " " $pool.flags)) }}
        - --store-bytes={{ include "allhands.half" (get $pool.amounts "ephemeral-storage") }}
        {{- end }}
        {{- include "allhands.offer" $pool | nindent 8 }}
        {{- range until (int $root.Values.coordinators.count) }}
        - --coordinators={{ include "allhands.address" (list $root (add1 .)) }}
        {{- end }}
        {{- if $isJob }}
        - --idle-timeout={{ $pool.idleTimeout }}
        {{- end }}
        {{- range $pool.flags }}
        - {{ replace "$(NAME)" "$(ALLHANDS_POD)" . | quote }}
        {{- end }}
      # Tasks inherit all variables but those that begin with ALLHANDS_. An older image would refuse the flag --inherit-env.
      env:
        - name: ALLHANDS_POD
          valueFrom: {fieldRef: {fieldPath: {{ ternary "metadata.labels['batch.kubernetes.io/job-name']" "metadata.name" $isJob | quote }}}}
        - {name: ALLHANDS_INHERIT_ENV, value: {{ dig "inheritEnv" true $pool | quote }}}
        {{- range $pool.env }}
        - {{ toJson . }}
        {{- end }}
      {{- with $pool.envFrom }}
      envFrom: {{ toJson . }}
      {{- end }}
      # Tasks may use up the pod's share of the processor, so a late answer means little.
      readinessProbe: {httpGet: {path: /healthz, port: 9100}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 30}
      resources: {{ toJson $pool.resources }}
      volumeMounts:
        - {name: allhands-token, mountPath: /run/allhands, readOnly: true}
        {{- $taken := list }}
        {{- range $pool.volumeMounts }}{{ $taken = append $taken .mountPath }}
        - {{ toJson . }}
        {{- end }}
        {{- range $name, $path := dict "data" "/var/lib/allhands" "shm" "/dev/shm" "tmp" "/tmp" "var-tmp" "/var/tmp" }}
        {{- if not (has $path $taken) }}
        - {name: allhands-{{ $name }}, mountPath: {{ $path }}}
        {{- end }}
        {{- end }}
  volumes:
    - {name: allhands-token, secret: {secretName: {{ $root.Release.Name }}-worker}}
    - {name: allhands-data, emptyDir: {}}
    # A container's own /dev/shm has 64 MB, which is too little for PyTorch's DataLoader.
    - {name: allhands-shm, emptyDir: {medium: Memory, sizeLimit: {{ include "allhands.half" $pool.amounts.memory | trimSuffix "B" }}}}
    - {name: allhands-tmp, emptyDir: {}}
    - {name: allhands-var-tmp, emptyDir: {}}
    {{- range $pool.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
