package approvals

import (
	"bytes"
	"cmp"
	"compress/flate"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/security/approvals"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Size limits in bytes, chosen so that a whole approval request fits into one frame.
const (
	maxRequestBytes     = 160 << 10 // compressed
	maxDifferencesBytes = 48 << 10
	maxGrantsBytes      = 2 << 10
)

// approvedCall tracks an approved request while it is being executed.
type approvedCall struct {
	*pb.Approval
	matched bool // the request announced a plan that matches the approved digest
}

type approvedCallKey struct{}

// Applying returns the approval request that the current call is applying, or nil.
func Applying(ctx context.Context) *pb.Approval {
	if a, ok := ctx.Value(approvedCallKey{}).(*approvedCall); ok {
		return a.Approval
	}
	return nil
}

var errTargetChanged = fsm.Errorf(fsm.Conflict, "the target has changed since the approval was requested: request the change again")

// Review returns nil if a call may execute its plan now. If the plan affects a protected name, Review stores the call as an
// approval request and returns the request's id along with an error.
func Review(ctx context.Context, n serve.Node, c *serve.Call, p *change.Plan) (id uint64, _ error) {
	if inspect, ok := ctx.Value(dryRunKey{}).(func(*change.Plan)); ok {
		inspect(p)
		return 0, errDryRun
	}

	if a, ok := ctx.Value(approvedCallKey{}).(*approvedCall); ok {
		if !bytes.Equal(a.Digest, digest(p)) {
			return 0, errTargetChanged
		}
		a.matched = true
		return 0, nil
	}

	if p.Affects == nil {
		return 0, nil
	}

	list, err := protectionsOf(ctx, n, p.Kind)
	if err != nil || len(list) == 0 {
		return 0, err
	}

	protected := func(name string) bool {
		return slices.ContainsFunc(list, func(x *pb.Protection) bool { return pattern.Allows([]string{x.Pattern}, name) })
	}

	var displaced []string
	if p.Displaces != nil {
		if displaced, err = p.Displaces(protected); err != nil {
			return 0, err
		}
	}

	for _, name := range slices.Concat(p.Affects(), displaced) {
		if protected(name) {
			return storePending(ctx, n, c, p, p.Kind+" "+name, displaced)
		}
	}
	return 0, nil
}

func protectionsOf(ctx context.Context, n serve.Node, kind string) ([]*pb.Protection, error) {
	resp, err := serve.ExecuteInCatalog[pb.Protections](ctx, n, state.TypeID, state.OpProtections, &pb.ListProtectionsRequest{})
	return slices.DeleteFunc(resp.GetProtections(), func(p *pb.Protection) bool { return p.Kind != kind }), err
}

// digest hashes a plan's edits and the state that they depend on.
func digest(p *change.Plan) []byte {
	h := sha256.New()
	for _, e := range p.Edits {
		_, _ = fmt.Fprintf(h, "%+q %d\n", []string{p.Kind, e.Noun, e.Name, e.Client, e.Before, e.After}, e.Revision)
	}

	if p.Basis != nil {
		_, _ = io.WriteString(h, p.Basis())
	}
	return h.Sum(nil)
}

// storePending stores a call as a pending approval request. It always returns an error, which is ApprovalRequired if the request was
// stored.
func storePending(ctx context.Context, n serve.Node, c *serve.Call, p *change.Plan, target string, displaced []string) (uint64, error) {
	if c.Request == nil { // an automatic revert by the flag guard; on this error, the guard kills the flag instead
		return 0, serve.Invalidf("%s is protected, and this operation cannot wait for approval", target)
	}

	caller := access.From(ctx)
	if err := checkPerson(caller); err != nil {
		return 0, fmt.Errorf("%s is protected: %w", target, err)
	}

	packed, err := pack(c.Request)
	if err != nil {
		return 0, err
	}
	if len(packed) > maxRequestBytes {
		return 0, serve.Invalidf("%s is protected, and the request is too large to wait for approval (%d bytes compressed, at most %d): split it", target, len(packed), maxRequestBytes)
	}

	a := &pb.Approval{Method: c.Method, Target: target, Principal: caller.Name, Person: caller.Person, Needs: requiredGrants(c, p, displaced), Digest: digest(p)}
	held := &pb.HeldChange{Request: packed}
	for _, g := range caller.Grants {
		if g.Role != access.Send && g.Role != access.Consume { // they allow no protected change, and older nodes cannot parse them
			held.Grants = append(held.Grants, g.String())
		}
	}

	held.Differences, a.Incomplete = differences(p, displaced)
	ref, err := serve.ExecuteInCatalog[pb.ApprovalRef](ctx, n, state.TypeID, state.OpRequest, &pb.StoredApproval{Approval: a, Change: held})
	if err != nil {
		return 0, err
	}
	return ref.Id, serve.Errorf(serve.ApprovalRequired, "request %d waits for approval, because %s is protected: another person must run holdfast approval approve %[1]d", ref.Id, target)
}

// requiredGrants returns the grants that an approver needs for all names in a request and its plan. If they exceed maxGrantsBytes,
// it returns a single grant for their common prefix.
func requiredGrants(c *serve.Call, p *change.Plan, displaced []string) (grants []string) {
	for _, name := range slices.Concat(c.CurrentNames(), displaced) {
		grants = append(grants, grantFor(c.Role, p.Kind, name).String())
	}

	for _, e := range p.Edits {
		grants = append(grants, grantFor(c.Role, p.Kind, e.Name).String())
	}

	slices.Sort(grants)
	if grants = slices.Compact(grants); len(strings.Join(grants, "")) <= maxGrantsBytes {
		return grants
	}

	// The list is sorted, so the common prefix of its first and last grant is common to all.
	prefix := grants[0]
	for !strings.HasPrefix(grants[len(grants)-1], prefix) {
		prefix = prefix[:len(prefix)-1]
	}
	return []string{strings.ToValidUTF8(strings.TrimSuffix(prefix, "*"), "") + "*"}
}

// differences returns the diff that the approver sees. incomplete is true if it was truncated at maxDifferencesBytes.
func differences(p *change.Plan, displaced []string) (list []*pb.ApprovalDifference, incomplete bool) {
	var edits []change.Edit
	for _, name := range displaced {
		edits = append(edits, change.Edit{Noun: p.Kind, Name: name, Before: "{}", After: `{"may_be_displaced":true}`})
	}

	size := 0
	for _, e := range append(edits, p.Edits...) {
		for _, d := range change.Diff(e.Before, e.After) {
			next := &pb.ApprovalDifference{Target: strings.TrimSpace(e.Noun + " " + e.Name + " " + e.Client), Path: d.Path, Before: d.Before, After: d.After}
			if size += next.SizeVT(); size > maxDifferencesBytes {
				return list, true
			}
			list = append(list, next)
		}
	}

	return list, false
}

// pack encodes and compresses a request for storage.
func pack(req proto.Message) ([]byte, error) {
	plain, err := proto.Marshal(req)
	if err != nil {
		return nil, serve.Invalidf("the request: %v", err)
	}

	var b bytes.Buffer
	w, _ := flate.NewWriter(&b, flate.DefaultCompression) // the level is valid
	_, err = w.Write(plain)
	err = cmp.Or(err, w.Close())
	return b.Bytes(), err
}

func (s service) unpack(stored *pb.StoredApproval) (proto.Message, error) {
	req, _, err := s.Table.NewRequest(stored.Approval.Method)
	if err != nil {
		return nil, err
	}
	plain, err := io.ReadAll(flate.NewReader(bytes.NewReader(stored.Change.Request)))
	return req, cmp.Or(err, proto.Unmarshal(plain, req))
}
