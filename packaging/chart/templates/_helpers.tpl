{{- /*
The release of the nodes. A restore is a release of its own, so that no value and no revision of
this one can stop them.
*/}}
{{- define "swarmmq.name" -}}
{{ if .Values.restore.from }}{{ trimSuffix "-restore" .Release.Name }}{{ else }}{{ .Release.Name }}{{ end }}
{{- end }}

{{- /* What the pods of all kinds have in common. */}}
{{- define "swarmmq.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  seccompProfile: { type: RuntimeDefault }
  {{- with .Values.userId }}
  runAsUser: {{ int . }}
  runAsGroup: {{ int . }}
  fsGroup: {{ int . }}
  # Otherwise every start opens the private files on a volume to its group.
  fsGroupChangePolicy: OnRootMismatch
  {{- end }}
{{- end }}

{{- define "swarmmq.container" -}}
image: {{ .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- /* Three are enough to find the others, and scaling beyond them restarts no client. */}}
{{- define "swarmmq.servers" -}}
{{ printf "%[1]s-0.%[1]s:7420,%[1]s-1.%[1]s:7420,%[1]s-2.%[1]s:7420" .Release.Name }}
{{- end }}

{{- /* The sources of a projected volume with the files of pod `ordinal`, in a directory of its name. */}}
{{- define "swarmmq.files" -}}
{{- $secret := printf "%s-node-%d" (include "swarmmq.name" .root) (add .ordinal 1) }}
{{- $pod := printf "%s-%d" (include "swarmmq.name" .root) .ordinal }}
{{- $own := or .root.Values.certificates.fromTlsSecrets .root.Values.certificates.issuerRef }}
{{- $files := list "node.toml" "node.keyring" "ca.pem" "metrics.token" "join.token" -}}
- secret:
    name: {{ $secret }}
    optional: true
    items:
      {{- range concat $files (ternary (list) (list "node.pem" "node.key") (not (not $own))) }}
      - { key: {{ . }}, path: {{ $pod }}/{{ . }} }
      {{- end }}
{{- if $own }}
- secret:
    name: {{ $secret }}-tls
    optional: true
    items: [{ key: tls.crt, path: {{ $pod }}/node.pem }, { key: tls.key, path: {{ $pod }}/node.key }]
{{- end }}
{{- end }}

{{- define "swarmmq.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.class }}
storageClassName: {{ . }}
{{- end }}
resources: { requests: { storage: {{ .Values.storage.size }} } }
{{- end }}

{{- /* A container that reaches the backups. `mounts`: its further volumes. */}}
{{- define "swarmmq.backupContainer" -}}
{{- $backup := .root.Values.backup -}}
{{ include "swarmmq.container" .root }}
env: {{ toJson $backup.env }}
envFrom: {{ toJson $backup.envFrom }}
resources: {{ toJson $backup.resources }}
volumeMounts:
  {{- range .mounts }}
  - {{ toJson . }}
  {{- end }}
  {{- if $backup.claim }}
  - { name: backups, mountPath: /backups }
  {{- end }}
{{- end }}

{{- define "swarmmq.backupPod" -}}
{{ include "swarmmq.pod" . }}
serviceAccountName: {{ .Values.backup.serviceAccountName | quote }}
nodeSelector: {{ toJson .Values.backup.nodeSelector }}
tolerations: {{ toJson .Values.backup.tolerations }}
volumes:
  - { name: keys, secret: { secretName: {{ .Release.Name }}-backup, defaultMode: 0440 } }
  {{- with .Values.backup.claim }}
  - { name: backups, persistentVolumeClaim: { claimName: {{ . }} } }
  {{- end }}
{{- end }}
