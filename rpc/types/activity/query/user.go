package query

import (
	"context"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// userEvents is the consumer that counts the events of a user, and keeps the first ones after a cursor. Unlike a timeline, it does
// not number sessions, so its memory does not grow with the number of events.
type userEvents struct {
	id     string
	people *people
	count  int

	after sortKey
	limit int // how many events to keep
	first []*pb.ActivityEvent
}

func (u *userEvents) add(e *event.Event, _ bool) {
	if u.people.userOf(e) != u.id {
		return
	}

	u.count++
	if u.limit == 0 {
		return
	}

	if shown := e.Clone().ToProto(); sortKeyOf(shown).compare(u.after) > 0 {
		u.first = append(u.first, shown)
	}
	if len(u.first) == 2*u.limit {
		u.trim()
	}
}

// trim sorts the kept events, and drops those beyond the limit.
func (u *userEvents) trim() {
	slices.SortFunc(u.first, compareEvents)
	u.first = slices.Delete(u.first, min(len(u.first), u.limit), len(u.first))
}

func (*userEvents) endPartition() {}

// size returns 0, because the limit bounds the memory.
func (*userEvents) size() (int, error) { return 0, nil }

// CountUserEvents returns the number of events of a user and of the user's linked devices.
func (e *Engine) CountUserEvents(ctx context.Context, p *project.Project, user string) (int, error) {
	u := &userEvents{id: user, people: newPeople()}
	if err := e.scanPerson(ctx, p, user, Range{math.MinInt64, math.MaxInt64}, u.people, u); err != nil {
		return 0, err
	}
	return u.count, nil
}

// UserEvents returns a page of the events that CountUserEvents counts, oldest first and without session numbers.
func (e *Engine) UserEvents(ctx context.Context, p *project.Project, user, pageToken string) (*pb.ActivityPerson, error) {
	after, err := parseSortKey(pageToken)
	if err != nil {
		return nil, err
	}

	// The event beyond the page shows whether there is another page.
	u := &userEvents{id: user, people: newPeople(), after: after, limit: maxListed + 1}
	if err := e.scanPerson(ctx, p, user, Range{after.time, math.MaxInt64}, u.people, u); err != nil {
		return nil, err
	}

	u.trim()
	return pageOf(u.first, after, maxListed), nil
}

// LinkedUser returns the user to whom id is linked as an anonymous id. It returns "" if there is none, or if id is also the id of
// a user who has events or was erased. Anyone with the write key can create a link, so a link must not hide such a user.
func (e *Engine) LinkedUser(ctx context.Context, p *project.Project, id string) (string, error) {
	asUser := p.Hash(project.ForUser, id)
	asDevice := p.Hash(project.ForDevice, id)
	req := &state.List{Partition: p.Partitions[p.PartitionOf(id)], Only: [][]byte{asUser[:], asDevice[:]}}
	listed, err := store.Do[state.Listed](ctx, e.store, machine.OpLinks, req)
	if err != nil {
		return "", err
	}
	if len(listed.Links) == 0 || listed.Links[0].AnonymousId != id {
		return "", nil
	}

	// An erasure writes its first tombstone in the first partition.
	erased, err := store.Do[state.Listed](ctx, e.store, machine.OpTombstones, &state.List{Partition: p.Partitions[0], Only: [][]byte{asUser[:]}})
	if err != nil {
		return "", err
	}
	if len(erased.Markers) > 0 {
		return "", nil
	}

	events, err := e.CountUserEvents(ctx, p, id)
	if err != nil {
		return "", err
	}
	if events > 0 {
		return "", nil
	}
	return listed.Links[0].UserId, nil
}
