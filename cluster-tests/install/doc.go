// Package install tests the packages of a release, the Dockerfile, the Compose file and the Helm chart, without a
// container engine. make test-release runs it. It is a module of its own because it needs the types of Kubernetes.
package install
