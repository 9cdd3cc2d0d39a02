# An application with the proxy as its sidecar; see guides/kubernetes.md. It needs the secret packmaster-proxy.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shop}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shop
        # The NetworkPolicy of the nodes admits only pods with this label.
        packmaster-client: "true"
    spec:
      securityContext:
        # Lets the proxy read its key. Any group will do.
        fsGroup: 2972
      containers:
        # Your application. It connects to 127.0.0.1:2972, as to a stock Durus server.
        - name: shop
          image: registry.example.com/shop:1.0
      initContainers:
        - name: proxy
          image: registry.example.com/packmaster:0.10.0
          # A sidecar: it starts before the application, and stops after it. This needs Kubernetes 1.29 or later.
          restartPolicy: Always
          args:
            - proxy
            - --listen=127.0.0.1:2972
            - --nodes=packmaster-0:3972,packmaster-1:3972,packmaster-2:3972
            - --tls=/etc/packmaster/tls
          # The application starts when the proxy is ready. There is no liveness probe, because a restart of the proxy
          # would disconnect the clients that wait for a master.
          startupProbe:
            exec:
              command: [packmaster, proxy, status]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1800
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            # It also limits the size of a commit; see guides/kubernetes.md#set-the-memory-limits.
            limits: {memory: 640Mi}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: proxy-tls, mountPath: /etc/packmaster/tls, readOnly: true}
      volumes:
        - name: proxy-tls
          projected:
            # 0440. The proxy refuses a key that every user can read, as with the default mode.
            defaultMode: 288
            sources:
              - secret: {name: packmaster-proxy}
              - secret: {name: packmaster-crl, optional: true}
