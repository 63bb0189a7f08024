# The coordinator and worker images. See `dagmar help cluster-setup` for how to get the binary.
FROM debian:12-slim AS system
# CA certificates, for TLS connections to object stores. The Helm chart calls Kubernetes with curl.
RUN [ -e /etc/ssl/certs/ca-certificates.crt ] && [ -e /usr/bin/curl ] || { \
  apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && \
  rm -r /var/lib/apt/lists; }

# The paths of the C library depend on the architecture.
FROM system AS libraries
RUN mkdir /minimal && cp --parents --dereference --target-directory=/minimal /lib*/ld-linux-*.so.* \
  /lib/*-linux-gnu/libc.so.6 \
  /lib/*-linux-gnu/libdl.so.2 \
  /lib/*-linux-gnu/libm.so.6 \
  /lib/*-linux-gnu/libpthread.so.0 \
  /lib/*-linux-gnu/libgcc_s.so.1
# The coordinator stages the files that it delivers in /tmp.
RUN mkdir --mode=1777 /minimal/tmp

# The coordinator starts no other programs: its image has only the binary and a C library.
FROM scratch AS coordinator
COPY --from=libraries /minimal /
COPY --from=system /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# An empty directory that belongs to the user of the daemon.
COPY --from=system --chown=1000:1000 /mnt /data
COPY dagmar /usr/bin/dagmar
USER 1000:1000
ENV XDG_RUNTIME_DIR=/data
VOLUME /data
EXPOSE 7420
ENTRYPOINT ["/usr/bin/dagmar"]
CMD ["coordinator", "--data", "/data", "--listen", "0.0.0.0:7420"]

# Steps need at least a shell. Extend this image with the tools that your steps use.
FROM system AS worker
COPY --from=system --chown=1000:1000 /mnt /data
# Where the Compose file mounts the token for workers.
COPY --from=system --chown=1000:1000 /mnt /invitation
COPY dagmar /usr/bin/dagmar
USER 1000:1000
WORKDIR /data
ENV HOME=/data
VOLUME /data
ENTRYPOINT ["/usr/bin/dagmar"]
CMD ["worker", "--data", "/data", "--join", "coordinator"]
