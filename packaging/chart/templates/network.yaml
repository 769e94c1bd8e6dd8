{{- if not .Values.restore.from }}
{{- $name := .Release.Name }}
{{- with .Values.outside.type }}
---
# Any node that is ready passes all requests on.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-outside
  labels: { app: {{ $name }}-outside }
  annotations: {{ toJson $.Values.outside.annotations }}
spec:
  type: {{ . }}
  {{- with $.Values.outside.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: { app: {{ $name }} }
  ports: [{ name: client, port: 7420 }]
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  podSelector: { matchLabels: { app: {{ $name }} } }
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app: {{ $name }} } } }]
      ports: [{ port: 7421 }, { port: 7422, protocol: UDP }]
    - from:
        - podSelector:
            matchExpressions:
              - { key: app, operator: In, values: [{{ $name }}-sqs, {{ $name }}-backup, {{ $name }}-backup-job] }
      ports: [{ port: 7420 }]
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{ port: 7420 }]
    - from: {{ toJson .Values.networkPolicy.monitoring }}
      ports: [{ port: 7423 }]
{{- end }}
{{- end }}
