{{- $name := .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  # Nodes find each other, and clients find nodes, before any of them is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: client, port: 7420 }
    - { name: peer, port: 7421 }
    - { name: gossip, port: 7422, protocol: UDP }
    - { name: admin, port: 7423 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: {{ $name }} } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.nodes }}
  # A node is ready when its replicas are in sync, which needs the others.
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    metadata:
      labels: { app: {{ $name }} }
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: { runAsUser: 10001, runAsGroup: 10001, runAsNonRoot: true, fsGroup: 10001 }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ $name }} } }
      containers:
        - name: node
          image: {{ .Values.image }}
          args: [node, --config, /etc/swarmmq/$(POD_NAME)/node.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: SWARMMQ_LOG, value: {{ .Values.log | quote }} }
          ports:
            - { name: client, containerPort: 7420 }
            - { name: peer, containerPort: 7421 }
            - { name: gossip, containerPort: 7422, protocol: UDP }
            - { name: admin, containerPort: 7423 }
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            timeoutSeconds: 5
            periodSeconds: 2
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/swarmmq }
            {{- range $i := until (int .Values.nodes) }}
            - { name: node-{{ add $i 1 }}, mountPath: /etc/swarmmq/{{ $name }}-{{ $i }}, readOnly: true }
            {{- end }}
      volumes:
        {{- range $i := until (int .Values.nodes) }}
        - name: node-{{ add $i 1 }}
          secret: { secretName: {{ $name }}-node-{{ add $i 1 }}, defaultMode: 0440 }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
