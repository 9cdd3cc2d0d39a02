# Use ./build, which prepares the directories `root` and `owned`: there is no shell in the image that could.
FROM scratch
COPY root/ /
COPY --chown=2972:2972 owned/lib/ /var/lib/
COPY --chown=2972:2972 owned/run/ /run/
COPY packmaster /usr/bin/packmaster

LABEL org.opencontainers.image.title="packmaster" \
      org.opencontainers.image.description="A highly available storage server for Durus" \
      org.opencontainers.image.licenses="MIT AND LGPL-2.1-or-later AND MPL-2.0"
# The node opens its socket for ctl in RUNTIME_DIRECTORY, where `packmaster ctl` finds it.
ENV PATH=/usr/bin RUNTIME_DIRECTORY=/run/packmaster
# The image has no /tmp, and the temporary files of `ctl restore --from` are as large as the database.
ENV TMPDIR=/var/lib/packmaster
# A number, so that Kubernetes can see that it is not root.
USER 2972
EXPOSE 2972 3972 4972

# Not `ready`: an orchestrator that replaces unhealthy containers must not end a node because the others are down.
# A node verifies its file before it answers.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10m CMD ["packmaster", "ctl", "probe", "health", "--timeout", "3s"]
ENTRYPOINT ["packmaster"]
CMD ["node", "--config", "/etc/packmaster/packmaster.toml"]
