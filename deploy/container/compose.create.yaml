# Only for the very first start of n1, together with compose.tokens.yaml: creates an empty database. See
# guides/containers.md.

services:
  n1:
    command: serve --file /var/lib/packmaster/shop.durus --data /var/lib/packmaster --host 0.0.0.0 --advertise n1
    # Docker must not repeat this command by itself.
    restart: "no"
