{{- with .Values.restore.from }}
{{- $name := include "swarmmq.name" $ }}
{{- $mounts := list (dict "name" "data" "mountPath" "/var/lib/swarmmq") (dict "name" "secrets" "mountPath" "/secrets") }}
# The claim that the first pod will find under its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  labels: { app: {{ $name }} }
  annotations:
    swarmmq/restore: "true"
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  {{- include "swarmmq.claim" $ | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: { app: {{ $name }}-restore }
spec:
  backoffLimit: 2
  template:
    metadata: { labels: { app: {{ $name }}-restore } }
    spec:
      restartPolicy: Never
      {{- include "swarmmq.pod" $ | nindent 6 }}
      serviceAccountName: {{ $.Values.backup.serviceAccountName | quote }}
      # The volume is created where this pod runs.
      nodeSelector: {{ toJson $.Values.nodeSelector }}
      tolerations: {{ toJson $.Values.tolerations }}
      affinity: {{ toJson $.Values.affinity }}
      containers:
        - name: restore
          args:
            - restore
            - {{ printf "--from=%s" . | quote }}
            - --config=/secrets/{{ $name }}-0/node.toml
            {{- with $.Values.restore.at }}
            - {{ printf "--at=%s" . | quote }}
            {{- end }}
          {{- include "swarmmq.backupContainer" (dict "root" $ "mounts" $mounts) | nindent 10 }}
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-{{ $name }}-0 } }
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- include "swarmmq.files" (dict "root" $ "ordinal" 0) | nindent 14 }}
        {{- with $.Values.backup.claim }}
        - { name: backups, persistentVolumeClaim: { claimName: {{ . }} } }
        {{- end }}
{{- end }}
