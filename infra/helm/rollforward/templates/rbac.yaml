{{- /* Store servers, executors and the API use the first account, which has no rights. */}}
{{- range list .Release.Name (printf "%s-agent" .Release.Name) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  labels: {{- include "rollforward.labels" $ | nindent 4 }}
  annotations: {{ toJson $.Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
{{- end }}
{{- if .Values.executors.enabled }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "rollforward.labels" . | nindent 4 }}
rules:
  # Drivers create, watch and delete their executors.
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, get, list, watch, delete, deletecollection]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "rollforward.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-agent}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-agent, namespace: {{ quote .Release.Namespace }}}
{{- end }}
