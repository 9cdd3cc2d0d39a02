# For `kubectl apply -k`; see guides/kubernetes.md.
resources: [packmaster.yaml]

images:
  - name: packmaster
    newName: registry.example.com/packmaster
    newTag: 0.10.0

# The files that `packmaster cert` makes in this directory. certs/crl.pem need not exist, so it has a secret of its own,
# packmaster-crl; see guides/kubernetes.md.
secretGenerator:
  - name: packmaster-tls
    # Running nodes take renewed certificates. Under a new name, the secret would reach only new pods.
    options: {disableNameSuffixHash: true}
    files:
      - ca.pem=certs/ca.pem
      - packmaster-0.pem=certs/node-packmaster-0/cert.pem
      - packmaster-0.key=certs/node-packmaster-0/key.pem
      - packmaster-1.pem=certs/node-packmaster-1/cert.pem
      - packmaster-1.key=certs/node-packmaster-1/key.pem
      - packmaster-2.pem=certs/node-packmaster-2/cert.pem
      - packmaster-2.key=certs/node-packmaster-2/key.pem
