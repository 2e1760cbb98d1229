# Three nodes of the log. Set `image` and SYNOD_CLUSTER, apply, run secrets.sh, and `synod init` in one pod: see tools/deploy/README.md.
apiVersion: v1
kind: Service
metadata:
  name: synod
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {app: synod}
  ports:
    - {name: log, port: 7000}
    - {name: metrics, port: 9417}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synod
spec:
  podSelector:
    matchLabels: {app: synod}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {app: synod}
    # Applications in this namespace. For those in another, add a namespaceSelector beside the podSelector.
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {synod-client: "true"}
    # Prometheus. The kubelet's probes need no rule.
    - ports: [{port: 9417}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: synod
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: synod}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synod
spec:
  serviceName: synod
  replicas: 3
  # The first pod cannot become ready alone.
  podManagementPolicy: Parallel
  # A rolling update would stop the highest pod while a lower one is down, despite the disruption budget.
  # Apply changes with restart.sh. The null removes the defaults of an earlier RollingUpdate.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: synod}
  template:
    metadata:
      labels: {app: synod}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two voters on one host would fail together. Remove this only for a trial.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: synod}
      containers:
        - name: synod
          image: localhost/synod:0.2.0
          args: [start]
          env:
            # Generate a new id for each cluster: openssl rand -hex 16
            - {name: SYNOD_CLUSTER, value: "8f14e45fceea167a5a36dedd4bea2543"}
            - name: SYNOD_MEMBERS
              value: 1=synod-0.synod:7000,2=synod-1.synod:7000,3=synod-2.synod:7000
            - {name: SYNOD_DIR, value: /var/lib/synod}
            - {name: SYNOD_GROUPS, value: "4"}
            - {name: SYNOD_KEEP, value: until_trimmed}
            - {name: SYNOD_LISTEN, value: "0.0.0.0:7000"}
            - {name: SYNOD_METRICS_LISTEN, value: "0.0.0.0:9417"}
            - {name: SYNOD_TLS_DIR, value: /var/lib/synod-secrets/nodes}
          ports:
            - {name: log, containerPort: 7000}
            - {name: metrics, containerPort: 9417}
          # After a change of SYNOD_SHARDS, the port opens only when the WALs have been copied.
          startupProbe:
            httpGet: {path: /healthz, port: 9417}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /healthz, port: 9417}
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 9417}
            periodSeconds: 2
          # One CPU for each shard, and no limit: throttling delays heartbeats.
          resources:
            requests: {cpu: "1", memory: 1792Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/synod}
            - {name: secrets, mountPath: /var/lib/synod-secrets/nodes, readOnly: true}
      volumes:
        # The pods wait until secrets.sh has created it.
        - name: secrets
          secret: {secretName: synod-nodes, defaultMode: 288} # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
