# A pod in which to run `packmaster ctl rescue` on the volume of a stopped node. The commands of
# guides/kubernetes.md#two-volumes-are-lost fill in the two words in capitals.
apiVersion: v1
kind: Pod
metadata:
  name: packmaster-rescue
  # A rescue refuses while another node works, so the NetworkPolicy must not hide the nodes from this pod.
  labels: {packmaster-client: "true"}
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 2972
    runAsGroup: 2972
    fsGroup: 2972
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: rescue
      image: IMAGE
      # This only keeps the pod running: the image has no `sleep`.
      args: [ctl, status, --watch, --node=/var/lib/packmaster/data/ctl.sock]
      resources:
        limits: {memory: 1Gi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/packmaster}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-SURVIVOR}
