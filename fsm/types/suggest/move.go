package suggest

import (
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func rowSlot(key, _ []byte) (slot uint16, ok bool) {
	if len(key) <= pages.IDSize {
		return 0, false
	}
	return pages.SlotOf(key[1:]), true
}

// isValidRowKey reports whether a key has the prefix of one of this package's tables and a valid length for that table.
func isValidRowKey(key []byte) bool {
	rest := len(key) - 1 - pages.IDSize
	if rest < 0 {
		return false
	}

	switch key[0] {
	case partitions.Prefix, stats.Prefix:
		return rest == 0
	case published.Prefix:
		return rest > 0
	case learning.Prefix, users.Prefix, idempotencyRecords.Prefix:
		return rest == HashSize
	}
	return false
}

func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if pages.Owns(key) {
		return pages.Load(tx, key, value)
	}
	if !isValidRowKey(key) {
		return message.ErrUnknownKey
	}
	return message.LoadInto(tx, key, value, partitions, stats, published, learning, users, idempotencyRecords)
}

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	found := make(map[string]*state.Partition)
	var ids []string
	totalsOf := func(key string) *state.Partition {
		id := key[:min(len(key), pages.IDSize)]
		if found[id] == nil {
			found[id], ids = &state.Partition{}, append(ids, id)
		}
		return found[id]
	}
	allUsers := users
	allUsers.ExpiresAt = nil // expired rows are included in the totals until they are swept

	var problem error
	err := errors.Join(
		allUsers.Each(v, "", func(key string, u *state.User) bool {
			totalsOf(key).UserBytes += int64(u.CountedBytes)
			return true
		}),
		partitions.Each(v, "", func(key string, _ *state.Partition) bool { return totalsOf(key) != nil }),
		published.Each(v, "", func(key string, e *state.Entry) bool {
			if e.Published.GetText() == "" || e.Published.Normal != key[min(len(key), pages.IDSize):] {
				problem = errors.New("a phrase does not match its key")
			}
			totalsOf(key).Phrases++
			totalsOf(key).Cost += int64(e.Cost)
			return true
		}),
		learning.Each(v, "", func(key string, e *state.Entry) bool {
			if e.Published != nil || e.Until == 0 {
				problem = errors.New("a phrase that is being learned has a text, or never expires")
			}
			totalsOf(key).Learning++
			return true
		}),
		stats.Each(v, "", func(_ string, s *state.Stats) bool {
			if len(s.Top) > MaxTop || slices.ContainsFunc(s.Days, func(d *state.Day) bool { return d.Counts == nil }) {
				problem = errors.New("the statistics of a partition are not valid")
			}
			return true
		}),
	)
	for _, id := range ids {
		err = errors.Join(err, checkTotals(v, id, found[id]))
	}
	return errors.Join(err, problem)
}

func checkTotals(v *fsm.View, id string, found *state.Partition) error {
	p, err := partitions.GetNoCopy(v, id)
	if err != nil || p.GetDroppedUntil() != 0 {
		return err
	}

	got := [...]int64{p.GetPhrases(), p.GetCost(), p.GetLearning()}
	want := [...]int64{found.Phrases, found.Cost, found.Learning}
	if got != want {
		return fmt.Errorf("a partition counts %v phrases, bytes and learned phrases, but has %v", got, want)
	}
	if p.GetUserBytes() != found.UserBytes {
		return fmt.Errorf("a partition counts %d bytes of users, but has %d", p.GetUserBytes(), found.UserBytes)
	}
	return nil
}
