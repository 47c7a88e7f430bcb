package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// maxEffects is the maximum number of effects in a response. An effect is a resource that a key created and that stays
	// active after the key is revoked, such as a schedule, a webhook or another key.
	maxEffects = 1000
	// listEffectsTimeout bounds how long RevokeKey spends listing effects if the request does not ask to stop them.
	listEffectsTimeout = time.Second
	// maxConcurrentPauses is the number of effects that are paused concurrently.
	maxConcurrentPauses = 16
)

// ListEffects implements the RPC of the same name.
func (s *service) ListEffects(ctx context.Context, req *pb.ListEffectsRequest) (*pb.Effects, error) {
	if err := checkName(access.From(ctx), req.Name, req.Certificate); err != nil {
		return nil, err
	}
	return s.effects(ctx, &pb.StopEffectsRequest{Name: req.Name, Certificate: req.Certificate}), nil
}

// StopEffects implements the RPC of the same name.
func (s *service) StopEffects(ctx context.Context, req *pb.StopEffectsRequest) (*pb.Effects, error) {
	if !req.Pause && !req.FreeRecords {
		return nil, serve.Invalidf("nothing to do: set pause or free_records")
	}
	if err := cmp.Or(checkName(access.From(ctx), req.Name, req.Certificate), s.checkStop(ctx, req)); err != nil {
		return nil, err
	}
	return s.effects(ctx, req), nil
}

func (s *service) checkStop(ctx context.Context, req *pb.StopEffectsRequest) error {
	if (req.Pause || req.FreeRecords) && !serve.AllHaveLevel(s.store.node, fsm.FairShareLevel) {
		return fmt.Errorf("%w: pause and free_records", fsm.ErrTooNew)
	}
	if req.FreeRecords { // admin only; otherwise a tenant could reset its usage of idempotency records
		return checkGrants(access.From(ctx), []access.Grant{fullAdmin})
	}
	return nil
}

// effects lists a key's effects, after pausing them or freeing its idempotency records if req asks for that. It reports errors in
// the response.
func (s *service) effects(ctx context.Context, req *pb.StopEffectsRequest) *pb.Effects {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	id := idOf(req.Name, req.Certificate)
	resp := new(pb.Effects)
	var errs []error
	if req.FreeRecords {
		freed, err := s.freeRecords(ctx, id)
		resp.FreedRecords, errs = freed, append(errs, err)
	}

	found, err := s.findEffects(ctx, id)
	errs = append(errs, err)
	if req.Pause {
		errs = append(errs, pauseAll(ctx, found))
	}

	resp.Total = uint32(len(found))
	for _, e := range found[:min(len(found), maxEffects)] {
		resp.List = append(resp.List, &pb.Effect{Kind: e.Kind, Name: e.Name, Author: e.CreatedBy, Paused: e.Paused, Cancelled: e.Paused && e.Irreversible})
	}

	if err := errors.Join(errs...); err != nil {
		resp.Incomplete, resp.Error = true, err.Error()
	}
	return resp
}

// findEffects returns the effects of principal id and of the keys that it created, omitting those that the client may not read.
func (s *service) findEffects(ctx context.Context, id string) (found []serve.Effect, err error) {
	caller := access.From(ctx)
	authors := map[string]bool{id: true}
	for _, r := range s.store.current.Load().descendants(id) {
		authors[r.id] = true
		if r.Key.RevokedAt == nil && !slices.ContainsFunc(r.grants, unreadableBy(caller)) {
			// A key is listed as an effect but has no Pause function. The only way to stop it is an irreversible revocation, which could
			// lock out every service that uses a key created by this principal.
			found = append(found, serve.Effect{Area: access.Keys, Kind: "key", Name: r.Key.Name, CreatedBy: r.Key.CreatedBy})
		}
	}

	// Reserve half of the timeout for pausing the effects.
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout/2)
	defer cancel()

	isAuthor := func(author string) bool {
		return slices.ContainsFunc(serve.AuthorNames(author), func(name string) bool { return authors[name] })
	}

	for _, other := range s.store.table.Services() {
		if other.Effects == nil {
			continue
		}
		list, listErr := other.Effects(ctx, isAuthor)
		err = cmp.Or(err, listErr)
		found = append(found, slices.DeleteFunc(list, func(e serve.Effect) bool { return !mayAccessEffect(caller, access.Read, e) })...)
	}
	return found, err
}

// mayAccessEffect reports whether p has role for an effect. An effect without a scope requires admin on its whole area.
func mayAccessEffect(p *access.Principal, role access.Role, e serve.Effect) bool {
	if e.Scope == "" {
		return p.MayAll(access.Admin, e.Area, "") // the grant that listing such resources directly requires
	}
	return p.May(role, e.Area, e.Scope)
}

// descendants returns the keys that a principal has created, directly or through other keys.
func (v *keySnapshot) descendants(id string) (list []*record) {
	children := make(map[string][]*record)
	for _, r := range v.list {
		parent := r.Key.CreatedBy
		if v.records[parent] == nil && r.Key.Founder == id { // an intermediate key was revoked
			parent = id
		}
		children[parent] = append(children[parent], r)
	}

	seen := map[string]bool{id: true} // names can be reused, so there may be a cycle
	for next := []string{id}; len(next) > 0; next = next[1:] {
		for _, r := range children[next[0]] {
			if !seen[r.id] {
				seen[r.id] = true
				list, next = append(list, r), append(next, r.id)
			}
		}
	}

	return list
}

// pauseAll pauses the effects and sets their Paused fields. It returns an error if any effect remains active.
func pauseAll(ctx context.Context, effects []serve.Effect) error {
	var pauses errgroup.Group
	pauses.SetLimit(maxConcurrentPauses)
	var unstoppable []string
	for i := range effects {
		e := &effects[i]
		if e.Paused {
			continue
		}
		if e.Pause == nil {
			unstoppable = append(unstoppable, e.Kind+" "+e.Name)
			continue
		}

		pauses.Go(func() error {
			if caller := access.From(ctx); !mayAccessEffect(caller, access.Admin, *e) {
				return serve.Deny(caller, access.Admin, e.Area, e.Scope)
			}
			err := e.Pause(ctx)
			e.Paused = err == nil
			return err
		})
	}

	err := pauses.Wait()
	if len(unstoppable) > 0 {
		err = errors.Join(err, fmt.Errorf("%d cannot be paused and must be revoked, such as the %s", len(unstoppable), unstoppable[0]))
	}
	return err
}

// freeRecords stops a principal's idempotency records from counting against the limits of all groups, and returns their number.
func (s *service) freeRecords(ctx context.Context, id string) (uint32, error) {
	n := s.store.node
	call := fsm.FreeRecords(serve.OwnerOf(n, &access.Principal{Name: id}))
	var freed atomic.Uint32
	free := func(ctx context.Context, group uint32) error {
		body, err := serve.Execute(ctx, n, group, call)
		var count fsm.Number
		if err == nil {
			err = count.Decode(body)
		}

		freed.Add(uint32(count))
		return err
	}

	err := errors.Join(free(ctx, serve.CatalogGroup), serve.AllShards(ctx, n, free))
	return freed.Load(), err
}
