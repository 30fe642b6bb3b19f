{{- $name := .Release.Name }}{{ $own := list $ "coordinator" }}{{ $settings := .Values.coordinators }}
{{- $ids := untilStep 1 (int (add1 $settings.count)) 1 }}{{ $members := list }}
{{- range $ids }}
{{- $members = append $members (printf "%d=%s" . (include "allhands.address" (list $ .))) }}
# A fixed address for each. With a headless Service, name servers would keep that of a replaced pod for 30 s.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-coordinator-{{ . }}, labels: {{ include "allhands.labels" $own }}}
spec:
  # None is ready before they have met.
  publishNotReadyAddresses: true
  ipFamilies: [IPv4]
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-coordinator-{{ . }}}
  ports:
    - {name: control, port: 7100, protocol: UDP}
    - {name: relay, port: 7101, protocol: UDP}
    - {name: http, port: 9100, protocol: TCP}
---
{{- end }}
{{ include "allhands.account" $own }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-volumes], verbs: [get, patch]}
---
{{ include "allhands.budget" $own }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{ include "allhands.metadata" $own }}
spec:
  serviceName: {{ $name }}-coordinator
  replicas: {{ $settings.count }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ include "allhands.labels" $own }}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $settings.storage }}}}
        {{- if kindIs "string" $settings.storageClass }}
        storageClassName: {{ quote $settings.storageClass }}
        {{- end }}
  template:
    {{- include "allhands.pod" (list $ $settings "coordinator") | nindent 4 }}
      serviceAccountName: {{ $name }}-coordinator
      {{- include "allhands.spread" $own | nindent 6 }}
      initContainers:
        - name: prepare
          {{- include "allhands.container" (list $ "") | nindent 10 }}
          args: [kubernetes, prepare, --secret=/secret, --identity=/identity, --dir=/data/coordinator, --volumes={{ $name }}-volumes]
          env: &id [{name: ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}]
          resources: {{ toJson $settings.resources }}
          volumeMounts:
            # A StatefulSet has one list of volumes, so each pod mounts its own part of all the Secrets.
            - {name: secrets, mountPath: /secret, subPathExpr: $(ID), readOnly: true}
            - {name: identity, mountPath: /identity}
            - {name: data, mountPath: /data}
      containers:
        - name: coordinator
          {{- include "allhands.container" (list $ "") | nindent 10 }}
          args:
            - coordinator
            - --id=$(ID)
            - --identity=/identity
            - --dir=/data/coordinator
            - --listen=0.0.0.0:7100
            - --http=0.0.0.0:9100
            - --members={{ join "," $members }}
            {{- if not (contains "--cache-bytes" (join " " $settings.flags)) }}
            - --cache-bytes={{ include "allhands.half" $settings.storage }}
            {{- end }}
            {{- range $settings.flags }}
            - {{ quote . }}
            {{- end }}
          env: *id
          ports: [{name: http, containerPort: 9100}]
          # It is no liveness probe, because without a majority it fails on all. The delay lets workers and programs connect to a
          # restarted coordinator before the next one stops. With the policy Parallel, Kubernetes may ignore minReadySeconds.
          readinessProbe: {httpGet: {path: /healthz, port: http}, initialDelaySeconds: 10, periodSeconds: 2, timeoutSeconds: 2}
          resources: {{ toJson $settings.resources }}
          volumeMounts:
            - {name: identity, mountPath: /identity}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: identity, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {}}
        - name: secrets
          projected:
            sources:
              {{- range $id := $ids }}
              - secret:
                  name: {{ $name }}-coordinator-{{ $id }}
                  items:
                    {{- range list "ca.pem" "cert.pem" "key.pem" "reset.key" "issuer.pem" "issuer.key" "token-id" }}
                    - {key: {{ . }}, path: {{ $id }}/{{ . }}}
                    {{- end }}
              {{- end }}
