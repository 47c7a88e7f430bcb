package flagd

import (
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	// journalTTL is how long changes are kept. It is much longer than the reconnect delay of providers.
	journalTTL = time.Minute
	// maxJournalKeys limits the number of flag keys in the journal. The limit is enforced before each update, so the journal can
	// exceed it by the keys of one update.
	maxJournalKeys = 200_000
	// maxEventKeys limits the number of flag keys in one event, because clients limit the size of messages.
	maxEventKeys = 1000
)

var errBehind = serve.Errorf(serve.Unavailable, "the stream has missed changes because it was read too slowly: connect again")

// journal holds the recent changes of all flag sets as events, which all event streams share. It is updated lazily by its readers,
// so it costs nothing on a node without streams. The first reader sees all flags as new.
type journal struct {
	sets *store.Store

	mu      sync.Mutex
	seen    map[store.ID]*eval.Set // each set as of the last update
	changed <-chan struct{}        // closed when seen is out of date
	entries []entry
	dropped uint64 // number of entries that have been evicted so far
	keys    int    // total number of flag keys in entries
}

// entry is one change event in the journal.
type entry struct {
	id    store.ID
	at    time.Time
	keys  int // number of flag keys in event
	event *event
}

// read returns the journal entries starting at the cursor *next, and advances the cursor past them. Entries are numbered from 1,
// and a cursor of 0 means the oldest retained entry. changed is closed when there may be more.
func (j *journal) read(next *uint64) (entries []entry, changed <-chan struct{}, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()

	for len(j.entries) > 0 && time.Since(j.entries[0].at) > journalTTL {
		j.dropOldest()
	}

	select {
	case <-j.changed:
		j.update()
	default:
		if j.seen == nil {
			j.update()
		}
	}

	first := j.dropped + 1
	if *next != 0 && *next < first {
		return nil, nil, errBehind
	}

	entries = slices.Clone(j.entries[max(*next, first)-first:])
	*next = first + uint64(len(j.entries))
	return entries, j.changed, nil
}

func (j *journal) dropOldest() {
	j.keys -= j.entries[0].keys
	j.entries[0] = entry{}
	j.entries = j.entries[1:]
	j.dropped++
}

// update appends events for the sets that have changed since the last update. The caller must hold j.mu.
func (j *journal) update() {
	for j.keys > maxJournalKeys {
		j.dropOldest()
	}

	if j.seen == nil {
		j.seen = make(map[store.ID]*eval.Set)
	}

	j.changed = j.sets.Changed() // subscribe before reading the sets, so that no change is missed
	for _, id := range j.sets.IDs() {
		set, _ := j.sets.Set(id)
		if set.Revision() != j.seen[id].Revision() {
			j.add(id, changedFlags(j.seen[id], set))
		}
		j.seen[id] = set
	}
}

// add appends the changes of one set, split into events of at most maxEventKeys flags.
func (j *journal) add(id store.ID, changes map[string]*structpb.Value) {
	for keys := range slices.Chunk(slices.Collect(maps.Keys(changes)), maxEventKeys) {
		flags := &structpb.Struct{Fields: make(map[string]*structpb.Value, len(keys))}
		for _, key := range keys {
			flags.Fields[key] = changes[key]
		}
		e := &event{Type: eventChange, Data: object("flags", structpb.NewStructValue(flags))}
		j.entries = append(j.entries, entry{id: id, at: time.Now(), keys: len(keys), event: e})
		j.keys += len(keys)
	}
}

func object(name string, value *structpb.Value) *structpb.Struct {
	return &structpb.Struct{Fields: map[string]*structpb.Value{name: value}}
}

func changeOfType(name string) *structpb.Value {
	return structpb.NewStructValue(object("type", structpb.NewStringValue(name)))
}

// changedFlags returns the type of change for each flag that may evaluate differently in the later set. That includes
// flags whose segments, prerequisites or settings have changed.
func changedFlags(before, after *eval.Set) map[string]*structpb.Value {
	created := changeOfType("write")
	updated := changeOfType("update")
	deleted := changeOfType("delete")

	changes := make(map[string]*structpb.Value)
	kept := after.Len(eval.Flag)
	for _, name := range affectedItems(before, after) {
		switch {
		case name.Kind != eval.Flag:
		case before.Get(name) == nil:
			changes[name.Key] = created
			kept--
		default:
			changes[name.Key] = updated
		}
	}

	// Look for deleted flags only if fewer flags were kept than the earlier set had.
	if kept < before.Len(eval.Flag) {
		for flag := range before.All(eval.Flag, "") {
			if after.Get(flag.Name) == nil {
				changes[flag.Key] = deleted
			}
		}
	}
	return changes
}

// affectedItems returns the items that were written between before and after, and their direct and indirect dependents. If the
// settings have changed, it returns all flags and segments.
func affectedItems(before, after *eval.Set) []eval.Name {
	settingsChanged := settingsOf(before) != settingsOf(after)
	var written []eval.Name
	for item := range after.Items(eval.Flag, eval.Segment) {
		if settingsChanged || item.Revision > before.Revision() {
			written = append(written, item.Name)
		}
	}

	return eval.Reachable(written, after.Dependents)
}

func settingsOf(set *eval.Set) string {
	if item := set.Get(eval.Name{Kind: eval.Settings}); item != nil {
		return item.JSON
	}
	return ""
}
