//go:build tools

// Package holdfast imports the code generators that "make proto" runs, so that go.mod pins their versions.
package holdfast

import _ "google.golang.org/protobuf/cmd/protoc-gen-go"
