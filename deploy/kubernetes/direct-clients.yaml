# For applications without a proxy; see guides/kubernetes.md#connect-without-a-proxy. The nodes' configuration must open
# the port too. Whoever reaches it can change all objects, and so run code in every client.
apiVersion: v1
kind: Service
metadata:
  name: packmaster
  labels: {app.kubernetes.io/name: packmaster}
spec:
  # Any node that is ready.
  selector: {app.kubernetes.io/name: packmaster}
  ports:
    - {name: durus, port: 2972, targetPort: durus}
---
# Adds to the NetworkPolicy of packmaster.yaml. Many network plugins accept a NetworkPolicy, and do not enforce it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: packmaster
  labels: {app.kubernetes.io/name: packmaster}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: packmaster}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {packmaster-client: "true"}
      ports: [{port: durus}]
