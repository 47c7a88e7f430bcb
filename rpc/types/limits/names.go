package limits

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file converts the names in requests to the names and fields that assignments store. An API key is stored as its hash.

// setNames sets the field and the clients of an assignment to p. field is the one in the request, and may be empty.
func (s *policies) setNames(a *catalog.Assign, p *catalog.Policy, field string, names []string) error {
	if !serve.AllHaveLevel(s.node, catalog.FieldsLevel) {
		if (field != "" && field != policy.FieldAny) || slices.ContainsFunc(names, catalog.IsKeyHash) {
			return serve.Invalidf("an assignment can have a field or the hash of a key only after all nodes have been upgraded")
		}

		for _, name := range names {
			a.Clients = append(a.Clients, policy.CanonicalName(p, name))
		}
		return nil
	}

	field = cmp.Or(field, policy.Fields(p)[0])
	if field != policy.FieldAny {
		a.Field = field
	}

	for _, name := range names {
		a.Clients = append(a.Clients, policy.StoredName(p, field, name))
	}
	return nil
}

// checkField returns an error if an assignment to p can never match a check, or if a tenant names a key by a hash that is not assigned
// to p yet. A hash does not show whose key it is. names are the names in the request, and view is the catalog.
func checkField(ctx context.Context, view kv.Reader, p *catalog.Policy, a *catalog.Assign, names []string) error {
	if fields := policy.Fields(p); a.Field != "" && !slices.Contains(fields, a.Field) {
		return serve.Invalidf("field %.64q: policy %s counts by %s, so use %s", a.Field, p.Name, p.Scope, strings.Join(fields, " or "))
	}

	// A pattern that happens to match a hash says nothing about the key. An approved request had the key itself; see hideKey.
	granted := namesOf(ctx, access.Admin)
	mayNameAnyHash := granted.All() || change.IsApproved(ctx)
	for _, name := range names {
		if !catalog.IsKeyHash(name) {
			continue
		}
		if a.Field != "" && a.Field != policy.FieldAPIKey {
			return serve.Invalidf("%s is the hash of an API key, but the field is %s", name, a.Field)
		}
		if mayNameAnyHash {
			continue
		}

		_, found, err := catalog.FindAssignment(view, p.Number, name)
		if err != nil {
			return err
		}
		if !found {
			return fmt.Errorf("%s is not assigned to policy %s, so give the key itself: %w", name, p.Name, granted.Allow("*"))
		}
	}
	return nil
}

// assignedNames returns the names under which p may store the names in a request to unassign. It returns an API key in plain text only if
// it is still stored that way.
func (s *policies) assignedNames(p *catalog.Policy, names []string) (stored []string, _ error) {
	view := s.node.CatalogView()
	defer view.Close()

	mayHaveHashes := serve.AllHaveLevel(s.node, catalog.FieldsLevel)
	for _, name := range names {
		plain := policy.CanonicalName(p, name)
		hash := policy.StoredName(p, policy.FieldAPIKey, name)
		if hash == plain || !mayHaveHashes {
			stored = append(stored, plain)
			continue
		}

		_, hasPlain, plainErr := catalog.FindAssignment(catalog.View(view), p.Number, plain)
		_, hasHash, hashErr := catalog.FindAssignment(catalog.View(view), p.Number, hash)
		if err := cmp.Or(plainErr, hashErr); err != nil {
			return nil, err
		}

		// The policy's default is always included, because this node may not have seen the assignment yet.
		if hasHash || p.AcceptsAPIKeys() {
			stored = append(stored, hash)
		}
		if hasPlain || (!hasHash && !p.AcceptsAPIKeys()) {
			stored = append(stored, plain)
		}
	}
	return stored, nil
}

// hideKey returns the name to keep in a request that may be stored until it is approved: the hash of an API key, and
// otherwise the given name.
func hideKey(given, stored string) string {
	if catalog.IsKeyHash(stored) {
		return stored
	}
	return given
}

// hashingInterval is how soon a new leader of the catalog starts hashPlainKeys, and how often that job looks at changes at most.
const hashingInterval = time.Second

// hashPlainKeys is the leaderjob.Job that hashes the API keys which were stored below catalog.FieldsLevel. It keeps watching the
// catalog, because a restore can bring such keys back.
func (s *policies) hashPlainKeys(ctx context.Context, _ uint32, _ serve.Replica) {
	changed := make(chan struct{}, 1)
	notify := func() {
		select {
		case changed <- struct{}{}:
		default:
		}
	}
	defer s.node.WatchCatalog(notify)()
	leaderjob.Idle(ctx)

	var checked uint64 // the catalog revision up to which all keys are hashed
	for {
		if !serve.AllHaveLevel(s.node, catalog.FieldsLevel) {
			notify()
		} else if revision, err := s.hashKeysSince(ctx, checked); err != nil {
			notify() // for example during a restore
		} else {
			checked = revision
			if approvals.Upgrade(ctx, s.node, s.table, s.hashKeysInRequest) != nil {
				notify()
			}
		}

		if sleep.For(ctx, hashingInterval) != nil {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// hashKeysSince hashes the API keys that were stored in plain text after a revision of the catalog. It returns the revision that it has
// looked at.
func (s *policies) hashKeysSince(ctx context.Context, since uint64) (revision uint64, _ error) {
	view := s.node.CatalogView()
	numbers, revision, err := catalog.PoliciesWithPlainKeys(catalog.View(view), since)
	_ = view.Close()
	if err != nil {
		return 0, err
	}

	for _, number := range numbers {
		for more := true; more; {
			if more, err = s.hashKeysOf(ctx, number); err != nil {
				return 0, err
			}
		}
	}
	return revision, nil
}

// hashKeysOf hashes a batch of the API keys of a policy, and reports whether more may be left.
func (s *policies) hashKeysOf(ctx context.Context, number uint32) (more bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	body, err := s.node.Catalog(ctx, catalog.Call(catalog.OpHashAPIKeys, number))
	if err != nil {
		return false, err
	}
	return catalog.Decode[bool](body)
}

// hashKeysInRequest is the approvals.KeyHasher. It also gives the assignments in req the field any, which they had when req was made.
func (s *policies) hashKeysInRequest(req proto.Message, edited map[string][]string) (hashes map[string]string, err error) {
	view := s.node.CatalogView()
	defer view.Close()

	versions := make(map[string]catalog.PolicyVersions)
	versionsOf := func(ref string) catalog.PolicyVersions {
		if _, ok := versions[ref]; !ok && err == nil {
			versions[ref], err = catalog.VersionsOf(catalog.View(view), ref)
		}
		return versions[ref]
	}

	hashes = make(map[string]string)
	hide := func(ref, name string) string {
		if name == "" || !versionsOf(ref).MayBePlainKey(name) {
			return name
		}
		hashes[name] = catalog.KeyHash(name)
		return hashes[name]
	}

	switch req := req.(type) {
	case *pb.AssignClientsRequest:
		req.Field = cmp.Or(req.Field, policy.FieldAny)
		for i, name := range req.ClientIds {
			req.ClientIds[i] = hide(req.PolicyId, name)
		}
	case *pb.UnassignClientsRequest:
		for i, name := range req.ClientIds {
			req.ClientIds[i] = hide(req.PolicyId, name)
		}
	case *pb.ApplyPoliciesRequest:
		for _, spec := range req.Policies {
			scope, _ := policy.ParseScope(cmp.Or(spec.Scope, "client")) // it was validated before the request was stored
			versions[spec.Name] = append(versionsOf(spec.Name), catalog.Policy{Scope: scope})
			for _, c := range spec.Clients {
				c.Field = cmp.Or(c.Field, policy.FieldAny)
				c.ClientId = hide(spec.Name, c.ClientId)
			}
		}
	}

	for ref, names := range edited {
		for _, name := range names {
			hide(ref, name)
		}
	}
	return hashes, err
}
