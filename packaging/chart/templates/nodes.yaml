{{- $name := .Release.Name }}
{{- $files := list "node.toml" "node.keyring" "node.pem" "node.key" "ca.pem" "metrics.token" "join.token" }}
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
      labels: {{ toJson (merge (dict "app" $name) .Values.podLabels) }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
        {{- with .Values.userId }}
        runAsUser: {{ int . }}
        runAsGroup: {{ int . }}
        fsGroup: {{ int . }}
        # Otherwise every start opens the node's private files to its group.
        fsGroupChangePolicy: OnRootMismatch
        {{- end }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ $name }} } }
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zoneLabel }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: {{ $name }} } }
      containers:
        - name: node
          image: {{ .Values.image }}
          args: [node, --config, /etc/swarmmq/node.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # Kubernetes copies this label from the machine to the pod. Empty: it has none.
            - name: SWARMMQ_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['{{ .Values.zoneLabel }}']" } }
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
            # Only the files of this node. Such mounts do not follow a Secret: restart the pod.
            {{- range $files }}
            - { name: secrets, mountPath: /etc/swarmmq/{{ . }}, subPathExpr: $(POD_NAME)/{{ . }}, readOnly: true }
            {{- end }}
      volumes:
        # Lists the Secrets of future nodes too, so that scaling restarts no pod.
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- range $i := until (int .Values.nodesMax) }}
              - secret:
                  name: {{ $name }}-node-{{ add $i 1 }}
                  optional: true
                  items:
                    {{- range $files }}
                    - { key: {{ . }}, path: {{ $name }}-{{ $i }}/{{ . }} }
                    {{- end }}
              {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
