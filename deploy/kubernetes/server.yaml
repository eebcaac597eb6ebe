# `make manifests` generates this file from deploy/helm.
---
# Source: rdzv/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: rdzv
  namespace: "rdzv"
  labels: {app.kubernetes.io/name: rdzv, app.kubernetes.io/instance: "rdzv"}
spec:
  selector: {app.kubernetes.io/name: rdzv, app.kubernetes.io/instance: "rdzv"}
  ports:
    - {name: rdzv, port: 29500, appProtocol: tcp}
    - {name: http, port: 29501}

---
# Source: rdzv/templates/server.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rdzv
  namespace: "rdzv"
  labels: {app.kubernetes.io/name: rdzv, app.kubernetes.io/instance: "rdzv"}
spec:
  # Do not scale this. Servers without etcd do not share their runs.
  replicas: 1
  serviceName: rdzv
  # With the default policy, an update cannot replace a pod that never started.
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 5Gi}
  selector:
    matchLabels: {app.kubernetes.io/name: rdzv, app.kubernetes.io/instance: "rdzv"}
  template:
    metadata:
      labels: {app.kubernetes.io/name: rdzv, app.kubernetes.io/instance: "rdzv"}
    spec:
      automountServiceAccountToken: false
      # A Service named rdzv would otherwise set RDZV_PORT to a URL.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: "rdzv:0.1.0"
          env:
            - {name: RDZV_TOKEN_FILE, value: /etc/rdzv/token/token}
            - {name: RDZV_DATA_DIR, value: /var/lib/rdzv}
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
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/rdzv}
            - {name: token, mountPath: /etc/rdzv/token, readOnly: true}
      volumes:
        - {name: token, secret: {secretName: "rdzv-token", defaultMode: 0440}}
