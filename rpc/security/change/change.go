// Package change describes configuration changes. Data types announce a Plan just before they write, so that the audit log and
// approvals see the real effect of a request, whichever operation caused it.
package change

import (
	"context"
	"encoding/json"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
)

// The kinds of resources that can be protected. These values are stored and must not change.
const (
	Flag          = "flag" // named PROJECT/ENV/KEY
	Policy        = "policy"
	Envoy         = "envoy"
	SessionPolicy = "session-policy"
)

// Plan is everything that a request is about to change.
type Plan struct {
	Kind  string // one of the constants above
	Edits []Edit
	// Affects returns the names whose behavior may change. It is nil for a flag's kill switch, which needs no approval.
	Affects func() []string
	// Displaces returns the names of the protected resources that the changed resources may override. It may be nil.
	Displaces func(protected func(name string) bool) ([]string, error)
	// Basis returns a description of any other state that the change depends on, for the approval digest. It may be nil.
	Basis func() string
}

// Edit is the change to one resource.
type Edit struct {
	// Noun and Name identify the resource in human-readable output.
	Noun, Name string
	// Client is the client id in a policy assignment. It is personal data.
	Client string
	// Revision is the revision before the change.
	Revision uint64
	// Before and After are JSON, or empty if the resource does not exist.
	Before, After string
	// Message is a value of the protobuf type that Before and After encode, and may be a typed nil pointer. The audit log shows only the
	// fields of that type that have an audit option.
	Message proto.Message
	// Schema replaces Message for JSON that does not encode a protobuf message. If neither is set, the audit log redacts all strings
	// and numbers.
	Schema Schema
}

// Schema controls which parts of a JSON value the audit log may show. A path is the sequence of keys and indexes that leads to a
// part.
type Schema interface {
	// Mark returns the audit mark of the string or json.Number at path.
	Mark(path []string, value any) options.AuditMark
	// HasDynamicKeys reports whether clients choose the keys of the object at path, in which case the keys are redacted too.
	HasDynamicKeys(path []string) bool
}

// Review decides whether a plan may be executed.
type Review func(context.Context, *Plan) error

type reviewKey struct{}

// WithReview returns a context in which Announce passes plans to r. If r is nil, plans are not reviewed.
func WithReview(ctx context.Context, r Review) context.Context {
	return context.WithValue(ctx, reviewKey{}, r)
}

type approvalKey struct{}

// WithApproval returns the context in which an approved request is executed.
func WithApproval(ctx context.Context) context.Context {
	return context.WithValue(ctx, approvalKey{}, true)
}

// IsApproved reports whether the request in ctx was stored for approval and has been approved. Such a request was authorized before
// it was stored.
func IsApproved(ctx context.Context) bool { return ctx.Value(approvalKey{}) != nil }

// Announce submits a plan for review, and returns an error if it must not be executed. A request that recomputes its plan must call
// Announce again; the new plan replaces the previous one.
func Announce(ctx context.Context, plan func() (*Plan, error)) error {
	review, _ := ctx.Value(reviewKey{}).(Review)
	if review == nil {
		return nil
	}

	p, err := plan()
	if err != nil || len(p.Edits) == 0 {
		return err
	}
	return review(ctx, p)
}

// JSON encodes a protobuf message or a plain value. Unlike protojson's, the output is stable across builds. JSON returns "" if
// the value cannot be encoded.
func JSON(value any) string {
	if m, ok := value.(proto.Message); ok {
		text, _ := protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
		value = json.RawMessage(text)
		if len(text) == 0 {
			return ""
		}
	}
	return encode(value)
}
