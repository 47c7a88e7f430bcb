package approvals

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file upgrades the requests from feature levels at which assignments to rate-limit policies had API keys in plain text.

// KeyHasher replaces the API keys in a stored call with their hashes. edited lists, by policy, the names whose assignments the call
// changes. It returns the hash of each key that it has found in either.
type KeyHasher func(req proto.Message, edited map[string][]string) (hashes map[string]string, _ error)

// Upgrade removes the API keys from all outdated requests. A pending request can still be approved if its target has not changed.
// The keys in the assignments themselves must have been hashed before.
func Upgrade(ctx context.Context, n serve.Node, table *serve.Table, hashKeys KeyHasher) error {
	view := n.CatalogView()
	ids, err := state.Outdated(fsm.ViewOf(view, state.TypeID, 0))
	_ = view.Close()
	if err != nil {
		return err
	}

	s := service{Env: &serve.Env{Node: n, Table: table}}
	for _, id := range ids {
		err = cmp.Or(err, s.upgrade(ctx, id, hashKeys)) // one request that fails must not keep the keys in the others
	}
	return err
}

func (s service) upgrade(ctx context.Context, id uint64, hashKeys KeyHasher) error {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	stored, err := serve.ExecuteInCatalog[pb.StoredApproval](ctx, s.Node, state.TypeID, state.OpGet, &pb.ApprovalRef{Id: id})
	if err != nil {
		return err
	}

	if strings.HasPrefix(stored.Approval.Target, change.Policy+" ") {
		if err := s.rewrite(ctx, stored, hashKeys); err != nil {
			return err
		}
	}

	_, err = serve.ExecuteInCatalog[pb.ApprovalRef](ctx, s.Node, state.TypeID, state.OpUpgrade, stored)
	return err
}

// rewrite removes the API keys from all parts of a request to change policies.
func (s service) rewrite(ctx context.Context, stored *pb.StoredApproval, hashKeys KeyHasher) error {
	req, err := s.unpack(stored)
	if err != nil {
		return err
	}

	edited := make(map[string][]string)
	for _, d := range stored.Change.Differences {
		policy, client := splitTarget(d)
		edited[policy] = append(edited[policy], client)
	}

	hashes, err := hashKeys(req, edited)
	if err != nil {
		return err
	}
	if stored.Change.Request, err = pack(req); err != nil {
		return err
	}

	for _, d := range stored.Change.Differences {
		policy, client := splitTarget(d)
		if hash, isKey := hashes[client]; isKey {
			d.Target = change.Policy + " " + policy + " " + hash
			d.Before = renameClient(d.Before, client, hash)
			d.After = renameClient(d.After, client, hash)
		}
	}

	a := stored.Approval
	for key, hash := range hashes {
		a.Reason = strings.ReplaceAll(a.Reason, strconv.Quote(key), hash)
	}

	a.Needs = slices.DeleteFunc(a.Needs, func(text string) bool {
		g, _ := access.ParseGrant(text) // an invalid grant has no pattern, and is kept
		return hashes[g.Pattern] != "" && edited[g.Pattern] == nil
	})

	if a.State != state.Pending {
		return nil
	}
	return s.renewDigest(ctx, stored, req, hashes)
}

// splitTarget returns the policy and the client that a difference is about. client is empty for a change of the policy itself.
func splitTarget(d *pb.ApprovalDifference) (policy, client string) {
	policy, client, _ = strings.Cut(strings.TrimPrefix(d.Target, change.Policy+" "), " ")
	return policy, client
}

// renameClient replaces the client in the JSON of an assignment. If the JSON was truncated within the client, it drops the other fields.
func renameClient(assignment, from, to string) string {
	const start = `{"client_id":`
	if !strings.HasPrefix(assignment, start) {
		return assignment
	}

	rest, ok := strings.CutPrefix(assignment, start+change.JSON(from))
	if !ok {
		rest = "}"
	}
	return start + change.JSON(to) + rest
}

type dryRunKey struct{}

// IsDryRun reports whether the current call is only made to compute its plan, and changes nothing.
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }

var errDryRun = fsm.Errorf(fsm.Conflict, "the change was only planned")

// renewDigest gives a request the digest of the plan of req, its rewritten call, if that plan is the original one apart from its
// notation. Otherwise the target has changed, and the old digest makes the approval fail.
func (s service) renewDigest(ctx context.Context, stored *pb.StoredApproval, req proto.Message, hashes map[string]string) error {
	author, err := authorOf(stored)
	if err != nil {
		return err
	}

	keys := make(map[string]string, len(hashes))
	for key, hash := range hashes {
		keys[hash] = key
	}

	inspect := func(p *change.Plan) {
		original := *p
		original.Edits = nil
		for _, e := range p.Edits {
			if e.Client != "" {
				plain := cmp.Or(keys[e.Client], e.Client)
				e.Before = strings.Replace(renameClient(e.Before, e.Client, plain), `,"field":"any"`, "", 1)
				e.After = strings.Replace(renameClient(e.After, e.Client, plain), `,"field":"any"`, "", 1)
				e.Client = plain
			}
			original.Edits = append(original.Edits, e)
		}

		if bytes.Equal(digest(&original), stored.Approval.Digest) {
			stored.Approval.Digest = digest(p)
		}
	}

	_, err = s.Table.CallAs(context.WithValue(change.WithApproval(ctx), dryRunKey{}, inspect), author, stored.Approval.Method, req)
	if err != nil && serve.KindOf(err).Retryable {
		return err
	}
	return nil
}
