{{- $own := list $ "gateway" -}}
# Programs outside run `allhands tunnel` here, with `kubectl exec`. The pod has no Secret, and its name is fixed, so that the right
# to enter it can be given alone.
apiVersion: apps/v1
kind: StatefulSet
metadata: {{ include "allhands.metadata" $own }}
spec:
  serviceName: {{ .Release.Name }}-gateway
  # Programs change to the other one while one restarts.
  replicas: 2
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ include "allhands.labels" $own }}}
  template:
    {{- include "allhands.pod" (list $ .Values.coordinators "gateway") | nindent 4 }}
      automountServiceAccountToken: false
      # An upgrade stops a coordinator and a worker at the same moment. Programs recover from that before they lose their tunnel.
      terminationGracePeriodSeconds: 7
      {{- include "allhands.spread" $own | nindent 6 }}
      containers:
        - name: gateway
          {{- include "allhands.container" (list $ "") | nindent 10 }}
          command: [sleep, infinity]
          # This spaces the restarts of an upgrade. With the policy Parallel, Kubernetes may ignore minReadySeconds.
          startupProbe: {exec: {command: ["true"]}, initialDelaySeconds: 5, periodSeconds: 1, timeoutSeconds: 10}
          resources: {{ toJson .Values.gateways.resources }}
---
{{ include "allhands.budget" $own }}
---
# Bind users to this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ include "allhands.metadata" $own }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get], resourceNames: &pods [{{ .Release.Name }}-gateway-1, {{ .Release.Name }}-gateway-2]}
  - {apiGroups: [""], resources: [pods/exec], verbs: [get, create], resourceNames: *pods}
