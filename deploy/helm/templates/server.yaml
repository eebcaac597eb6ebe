{{- $etcd := .Values.etcd -}}
apiVersion: apps/v1
kind: {{ if $etcd.url }}Deployment{{ else }}StatefulSet{{ end }}
{{ include "rdzv.metadata" . }}
spec:
  {{- if $etcd.url }}
  {{- if lt (int $etcd.servers) (int $etcd.shards) }}
  {{- fail "etcd.servers is below etcd.shards, but each shard needs a server of its own" }}
  {{- end }}
  replicas: {{ $etcd.servers }}
  # DNS caches addresses for 30 s, so a new server must be known before an old one stops.
  minReadySeconds: 40
  {{- else }}
  # Do not scale this. Servers without etcd do not share their runs.
  replicas: 1
  serviceName: {{ include "rdzv.name" . }}
  # With the default policy, an update cannot replace a pod that never started.
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ .Values.storage.size }}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
  {{- end }}
  selector:
    matchLabels: {{ include "rdzv.labels" . }}
  template:
    metadata:
      labels: {{ include "rdzv.labels" . }}
    spec:
      automountServiceAccountToken: false
      # A Service named rdzv would otherwise set RDZV_PORT to a URL.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      {{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if $etcd.url }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{ include "rdzv.labels" . }}
      {{- end }}
      containers:
        - name: server
          image: {{ quote .Values.image }}
          env:
            - {name: RDZV_TOKEN_FILE, value: /etc/rdzv/token/token}
            {{- if .Values.tlsSecret }}
            - {name: RDZV_TLS_CERT, value: /etc/rdzv/tls/tls.crt}
            - {name: RDZV_TLS_KEY, value: /etc/rdzv/tls/tls.key}
            {{- end }}
            {{- if $etcd.url }}
            - {name: RDZV_STATE, value: {{ quote $etcd.url }}}
            - {name: RDZV_SHARDS, value: {{ quote $etcd.shards }}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: RDZV_ADVERTISE, value: "[$(POD_IP)]:29500"}
            {{- else }}
            - {name: RDZV_DATA_DIR, value: /var/lib/rdzv}
            {{- end }}
            {{- if $etcd.tlsSecret }}
            - {name: RDZV_ETCD_CA, value: /etc/rdzv/etcd/ca.crt}
            - {name: RDZV_ETCD_CERT, value: /etc/rdzv/etcd/tls.crt}
            - {name: RDZV_ETCD_KEY, value: /etc/rdzv/etcd/tls.key}
            {{- end }}
            {{- with .Values.storePorts }}
            - {name: RDZV_STORE_PORTS, value: 29600-{{ add 29599 . }}}
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: rdzv, containerPort: 29500}
            - {name: http, containerPort: 29501}
          # /readyz fails on a standby and on a server with a full disk. Both must stay in the
          # Service, because the first redirects nodes and the second keeps their sessions alive.
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          # The server answers nothing while it loads its state, and a large one takes minutes.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          {{- $secrets := dict "token" .Values.tokenSecret "tls" .Values.tlsSecret "etcd" $etcd.tlsSecret }}
          volumeMounts:
            {{- if not $etcd.url }}
            - {name: state, mountPath: /var/lib/rdzv}
            {{- end }}
            {{- range $name, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $name }}, mountPath: /etc/rdzv/{{ $name }}, readOnly: true}
            {{- end }}{{ end }}
      volumes:
        {{- range $name, $secret := $secrets }}{{ if $secret }}
        - {name: {{ $name }}, secret: {secretName: {{ quote $secret }}, defaultMode: 0440}}
        {{- end }}{{ end }}
{{- if $etcd.url }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "rdzv.metadata" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "rdzv.labels" . }}
{{- end }}
