# The image contains the binary of the release:
#   make release && docker build -f deploy/Dockerfile -t holdfast:dev dist
# Alpine provides root certificates for webhooks and OIDC, and a shell for --encryption-keys-command.
FROM alpine:3
ARG TARGETARCH
RUN mkdir -m 700 /data && chown 65532:65532 /data
COPY linux_${TARGETARCH}/holdfast /usr/local/bin/holdfast
COPY linux_${TARGETARCH}/NOTICES.txt /usr/share/doc/holdfast/NOTICES.txt
USER 65532:65532
# Use a subdirectory, because the root of a volume may belong to another user.
ENV HOLDFAST_DATA=/data/node
EXPOSE 7400 7401 7402 7402/udp 7480
ENTRYPOINT ["/usr/local/bin/holdfast"]
CMD ["--help"]
