# Three nodes in one namespace; see guides/kubernetes.md. They need the image, and the secret packmaster-tls.
apiVersion: v1
kind: ConfigMap
metadata:
  # If the namespace has the ConfigMap of earlier manifests, the nodes use that one; see `volumes` below.
  name: packmaster-nodes
  labels: {app.kubernetes.io/name: packmaster}
data:
  # The StatefulSet sets `node`, `tls.cert` and `tls.key`.
  packmaster.toml: |
    cluster = "shop"
    # Not the top of the volume, which Kubernetes opens to the group.
    data = "/var/lib/packmaster/data"

    [listen]
    # Applications use a proxy, which has a certificate for the peer port. To let pods connect without one, see
    # guides/kubernetes.md#connect-without-a-proxy.
    durus = "127.0.0.1:2972"
    peer = "0.0.0.0:3972"
    http = "0.0.0.0:4972"

    [tls]
    ca = "/etc/packmaster/tls/ca.pem"

    [[member]]
    id = 1
    name = "packmaster-0"
    durus = "packmaster-0:2972"
    peer = "packmaster-0:3972"
    http = "packmaster-0:4972"

    [[member]]
    id = 2
    name = "packmaster-1"
    durus = "packmaster-1:2972"
    peer = "packmaster-1:3972"
    http = "packmaster-1:4972"

    [[member]]
    id = 3
    name = "packmaster-2"
    durus = "packmaster-2:2972"
    peer = "packmaster-2:3972"
    http = "packmaster-2:4972"
---
# One Service for each pod. Nodes accept a member only when it answers at its address. A new pod has a new IP address,
# which DNS caches hide for up to 30 s, but the IP address of a Service stays the same.
# The port `durus` leads nowhere while listen.durus is on loopback. Without it, `kubectl apply` would cut off the
# clients of a cluster whose configuration opens that port.
apiVersion: v1
kind: Service
metadata:
  name: packmaster-0
  labels: {app.kubernetes.io/name: packmaster}
spec:
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: packmaster-0}
  ports:
    - {name: durus, port: 2972, targetPort: durus}
    - {name: peer, port: 3972, targetPort: peer}
    - {name: http, port: 4972, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: packmaster-1
  labels: {app.kubernetes.io/name: packmaster}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: packmaster-1}
  ports:
    - {name: durus, port: 2972, targetPort: durus}
    - {name: peer, port: 3972, targetPort: peer}
    - {name: http, port: 4972, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: packmaster-2
  labels: {app.kubernetes.io/name: packmaster}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: packmaster-2}
  ports:
    - {name: durus, port: 2972, targetPort: durus}
    - {name: peer, port: 3972, targetPort: peer}
    - {name: http, port: 4972, targetPort: http}
---
# Gives the pods names such as packmaster-0.packmaster-peers. Clusters from earlier manifests use them as addresses.
apiVersion: v1
kind: Service
metadata:
  name: packmaster-peers
  labels: {app.kubernetes.io/name: packmaster}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: packmaster}
  ports:
    - {name: peer, port: 3972, targetPort: peer}
    - {name: http, port: 4972, targetPort: http}
---
# For updates and `kubectl drain`: a ready pod is evicted only while both others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: packmaster
  labels: {app.kubernetes.io/name: packmaster}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: packmaster}
---
# A second line of defence, which not every network plugin enforces. The peer port also asks for a certificate.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: packmaster-peers
  labels: {app.kubernetes.io/name: packmaster}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: packmaster}
  policyTypes: [Ingress]
  ingress:
    # The proxies of applications, and the other nodes.
    - from:
        - podSelector:
            matchLabels: {packmaster-client: "true"}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: packmaster}
      ports: [{port: peer}]
    # Monitoring, from anywhere. The node itself keeps its status from strangers.
    - ports: [{port: http}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: packmaster
  labels: {app.kubernetes.io/name: packmaster}
spec:
  serviceName: packmaster-peers
  replicas: 3
  # No node is ready alone, so none may wait for another: not at the first start, nor after all have stopped.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update deletes a pod although one with a lower number is not ready, and so can stop the
  # majority. It also ignores the PodDisruptionBudget. Evictions obey that, so guides/kubernetes.md updates by them.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: packmaster}
  template:
    metadata:
      labels: {app.kubernetes.io/name: packmaster}
    spec:
      # A master hands over first.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: packmaster}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: packmaster}
      securityContext:
        runAsNonRoot: true
        runAsUser: 2972
        runAsGroup: 2972
        fsGroup: 2972
        # Otherwise every start would open all data files to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: packmaster
          image: packmaster
          imagePullPolicy: IfNotPresent
          args:
            - node
            - --config=/etc/packmaster/config/packmaster.toml
            - --set=node=$(POD)
            - --set=tls.cert=/etc/packmaster/tls/$(POD).pem
            - --set=tls.key=/etc/packmaster/tls/$(POD).key
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The socket for ctl goes into the data directory. An emptyDir for it would stop `kubectl drain`.
            - {name: RUNTIME_DIRECTORY, value: ""}
            - {name: PACKMASTER_NODES, value: /var/lib/packmaster/data/ctl.sock}
          envFrom:
            # AWS_ACCESS_KEY_ID and related variables, for the archive.
            - secretRef: {name: packmaster-s3, optional: true}
          ports:
            - {name: durus, containerPort: 2972}
            - {name: peer, containerPort: 3972}
            - {name: http, containerPort: 4972}
          # /metrics answers 200 whenever the node's core answers. /health would also fail for a node that is
          # quarantined or short of disk space, and a restart cures neither.
          # A node answers 503 while it verifies its file: this allows an hour.
          startupProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          # Longer than a failover, during which no node is ready.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          # No limit for the processor: a throttled master looks dead, and is replaced.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            # It also limits the size of a commit; see guides/kubernetes.md#set-the-memory-limits.
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/packmaster}
            - {name: config, mountPath: /etc/packmaster/config, readOnly: true}
            - {name: tls, mountPath: /etc/packmaster/tls, readOnly: true}
            - {name: ctl, mountPath: /etc/packmaster/ctl, readOnly: true}
      volumes:
        - name: config
          projected:
            sources:
              - configMap: {name: packmaster-nodes}
              # Only earlier manifests create these. Their file replaces the one above, so that clients and members keep
              # their addresses; see guides/kubernetes.md#if-there-is-an-earlier-configmap.
              - configMap: {name: packmaster-config, optional: true}
              - configMap: {name: packmaster, optional: true}
        - name: tls
          projected:
            # 0440. A node refuses a key that every user can read, as with the default mode.
            defaultMode: 288
            sources:
              - secret: {name: packmaster-tls}
              # crl.pem, which nodes read beside ca.pem. It exists only after the first `packmaster cert revoke`.
              - secret: {name: packmaster-crl, optional: true}
        # An operator's certificate, for the commands of ctl that ask each node, such as `verify` and `support`.
        - name: ctl
          projected:
            defaultMode: 288
            sources:
              - secret: {name: packmaster-ctl, optional: true}
              - secret: {name: packmaster-crl, optional: true}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
