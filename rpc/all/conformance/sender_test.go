package conformance

import (
	"regexp"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// beyondSending matches the request fields with which an operation of the role send would involve existing data or outlast the request.
var beyondSending = regexp.MustCompile(`"(replace|depends_on|cron)":`)

// checkSender sends each request with a key that has only the role send. Operations with that role must work, and all others must be
// denied without an effect.
func checkSender(r *run) {
	hasSend := slices.ContainsFunc(r.ops, func(op serve.Info) bool { return op.Role == serve.Send })
	if r.typ.HasSend != hasSend {
		r.t.Errorf("Type.HasSend is %t, but whether an operation has the role send is %t", r.typ.HasSend, hasSend)
	}

	ownNames := servetest.Principal(r.t, "producer", "send:*:"+owner+"/*")
	allNames := servetest.Principal(r.t, "producer", "send")
	r.each(r.samples, func(s *sample) {
		op := r.operation(s)
		if op.Role == serve.Send && !beyondSending.MatchString(s.request) {
			r.expect(s, r.send(call{sample: s, principal: ownNames}), "The role send must be enough: check the roles that the handler requires.")
			return
		}

		var got reply
		if r.changes(func() { got = r.send(call{sample: s, principal: allNames}) }) {
			r.t.Fatalf("%s: %s of a sender has changed rows, and got %v", s.location, s.op, got)
		}

		switch {
		case got.reason == serve.PermissionDenied.Reason:
		case op.HTTP && s.expectsError() && r.matchesSample(s, got): // a wrong ticket is rejected before any grant is checked
		case op.Scope == serve.Public && (got.reason != "" || s.has(public)): // it chooses its own error, or serves everyone
		default:
			r.t.Fatalf("%s: %s of a sender got %v, want PERMISSION_DENIED", s.location, s.op, got)
		}

		r.sendAndExpect(s)
	})
}

// Before you add an operation here, check that neither its response nor its errors reveal existing data, and that none of its fields
// can change any.
func TestRoleSendAdmitsOnlyReviewedOperations(t *testing.T) {
	want := []string{
		"activity Import",
		"metrics POST /api/v1/import/prometheus",
		"metrics POST /api/v1/otlp/v1/metrics",
		"metrics POST /api/v1/write",
		"metrics Push",
		"notifications Send",
		"queues Enqueue",
		"queues EnqueueBatch",
		"suggest Report",
	}

	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, withoutNetwork(all.Types)...)
		defer c.Close()

		sender := servetest.Principal(t, "producer", "send")
		withoutGrants := servetest.Principal(t, "guest")
		var got []string
		for _, op := range c.Conn.Operations() {
			if op.Admit(sender) == nil && op.Admit(withoutGrants) != nil {
				got = append(got, string(op.Area)+" "+op.Name)
			}
		}

		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("the role send admits %q, want %q", got, want)
		}
	})
}
