// Package options has the custom options of Holdfast's .proto files.
package options

import (
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
)

// The request headers, and gRPC metadata keys, that make a write safe to retry.
const (
	// HeaderKey carries the idempotency key: up to 256 printable ASCII characters, the same for every attempt.
	HeaderKey = "idempotency-key"
	// HeaderTTL says for how many seconds the server must remember the key, from 1 to 86400. The default is 86400.
	HeaderTTL = "idempotency-ttl"
)

// Retry is the retry behavior that a gRPC method declares. The zero value describes a write that takes effect once for each
// idempotency key.
type Retry struct {
	// ReadOnly is true if the method has no side effects, so it can be retried without a key.
	ReadOnly bool
	// RejectsKey is the reason why the method cannot be deduplicated, or "" if it can.
	RejectsKey string
	// Slow is true if a read can take seconds on a healthy node.
	Slow bool
}

// RetryOf returns the retry behavior of a method, given its full name in the form /package.Service/Method. It returns the zero
// value for an unknown method.
func RetryOf(method string) Retry {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		return Retry{}
	}

	declared, _ := d.Options().(*descriptorpb.MethodOptions)
	return Retry{
		ReadOnly:   declared.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS,
		RejectsKey: proto.GetExtension(declared, E_RejectsIdempotencyKey).(string),
		Slow:       proto.GetExtension(declared, E_Slow).(bool),
	}
}

// UsesKey reports whether a client should send an idempotency key with each call.
func (r Retry) UsesKey() bool { return !r.ReadOnly && r.RejectsKey == "" }
