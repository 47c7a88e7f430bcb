// Package change describes changes of configuration. Data types announce them just before they write, so that the
// audit log and approvals see the real effect of a request, whichever operation caused it.
package change

import (
	"context"
	"encoding/json"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
)

// The kinds of things that can be protected. They are stored.
const (
	Flag          = "flag" // named PROJECT/ENV/KEY
	Policy        = "policy"
	Envoy         = "envoy"
	SessionPolicy = "session-policy"
)

// Plan is everything that a request is about to change.
type Plan struct {
	Kind  string
	Edits []Edit
	// Affects returns the names whose behavior may change. It is nil for a kill, which needs no approval.
	Affects func() []string
	// Displaces returns the protected names over which the changed things may take precedence. It may be nil.
	Displaces func(protected func(name string) bool) ([]string, error)
	// Basis describes further state on which the effect depends. It may be nil.
	Basis func() string
}

// Edit is the change of one thing.
type Edit struct {
	// Noun and Name identify it for people.
	Noun, Name string
	// Client is the client of an assignment. It is personal data.
	Client string
	// Revision is the revision before the change.
	Revision uint64
	// Before and After are JSON, or empty if the thing does not exist.
	Before, After string
	// Message is of the type that Before and After encode, and may be a nil pointer. The audit log shows its marked fields.
	Message proto.Message
	// Schema replaces Message for other JSON. Without either, the audit log shows no text and no number.
	Schema Schema
}

// Schema says what the audit log may show of a JSON value. A path has the keys and indexes that lead to a part of it.
type Schema interface {
	// Mark returns the mark of a text, or of a json.Number.
	Mark(path []string, value any) options.AuditMark
	// Free reports whether callers choose the keys of the object at a path, so that the keys are hidden too.
	Free(path []string) bool
}

// Review decides whether a plan may be executed.
type Review func(context.Context, *Plan) error

type reviewKey struct{}

// WithReview returns a context whose plans go to r. If r is nil, they are not reviewed.
func WithReview(ctx context.Context, r Review) context.Context {
	return context.WithValue(ctx, reviewKey{}, r)
}

// Announce returns an error if a plan must not be executed. A request that plans again must announce again; the new
// plan replaces the previous one.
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

// JSON encodes a message or a plain value. All builds give the same text, unlike with protojson alone. It returns "" if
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
