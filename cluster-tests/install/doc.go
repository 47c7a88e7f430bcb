// Package install tests the Go module as its users get it, and the release packages, the Dockerfile, the Compose file and the Helm
// chart without a container engine.
// make test-release runs it. It is a separate module because it needs the Kubernetes API types.
package install
