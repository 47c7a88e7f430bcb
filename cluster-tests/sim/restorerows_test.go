package sim

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	kvpb "github.com/holdfastdb/holdfast/api/pb/kv"
	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/check/roundtrip"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// table identifies the rows of a data type whose keys have the same first byte.
type table struct {
	inCatalog      bool
	typeID, prefix byte
}

// expiryPrefix is the prefix of a pseudo-table that holds a data type's keys in the expiry index.
const expiryPrefix = 0xFF

// contents holds the rows of a whole cluster that a restore must preserve, by table and key.
type contents map[table]map[string]string

// stateAt replays the recorded log of a group up to index, and returns the resulting rows.
func (c *Cluster) stateAt(t *testing.T, group uint32, index uint64, types []fsm.Type) map[string][]byte {
	t.Helper()
	store := fsmtest.NewMemoryStore()

	m := mustValue(fsm.Open(mustValue(fsm.New(types...))(t), store))(t)
	for _, e := range c.appliedLog.entries(group)[:index] {
		if e.Type == raft.LogCommand {
			mustValue(m.Apply([]fsm.LogEntry{{Index: e.Index, Term: e.Term, Data: e.Data}}))(t)
		}
	}

	mustValue(0, m.Flush())(t)
	for _, typ := range types {
		if typ.Check != nil {
			mustValue(0, typ.Check(store.View(), m.Applied().Time))(t)
		}
	}
	return store.Keys
}

// restoredAt returns the index of the log entry that committed the latest restore in a Raft group, or 0 if there is none.
func (c *Cluster) restoredAt(group uint32) uint64 {
	for _, e := range slices.Backward(c.appliedLog.entries(group)) {
		entry, _ := fsm.DecodeEntry(e.Data)
		for _, f := range entry.Frames {
			if slices.ContainsFunc(f.Calls, func(c fsm.Call) bool { return c.Type == 0 && c.Op == fsm.OpCommitRestore }) {
				return e.Index
			}
		}
	}
	return 0
}

// contentsAt computes the cluster's contents by replaying each group's log up to index(group), so the result does not depend
// on the backup code. It also checks that each row is in the shard that owns its slot.
func (c *Cluster) contentsAt(t *testing.T, index func(group uint32) uint64) contents {
	t.Helper()
	found := make(contents)
	add := func(tbl table, key string, value []byte) {
		if found[tbl] == nil {
			found[tbl] = make(map[string]string)
		}
		found[tbl][key] = string(value)
	}

	types, inCatalog := serve.StateMachines(all.Types)

	// The catalog rows to compare: policies with their names, clients and history, and flags with their versions.
	catalogPrefixes := map[byte]string{catalog.TypeID: "pmabh", usage.TypeID: "iv"}
	for key, value := range c.stateAt(t, 0, index(0), append(inCatalog, catalog.Type(all.Types.SettingOwners()...))) {
		if strings.IndexByte(catalogPrefixes[key[0]], key[1]) >= 0 {
			add(table{true, key[0], key[1]}, key[1:], value)
		}
	}

	shardWidePrefixes := map[byte]string{
		sessions.TypeID: "codn", links.TypeID: "hcn", usage.TypeID: "r", notificationspb.TypeID: "ysx", filespb.TypeID: "udD", kvpb.TypeID: "u",
	}
	for _, shard := range c.list()[0].running().Node.Topology().Shards {
		for stored, value := range c.stateAt(t, shard.ID, index(shard.ID), types) {
			id, key, expiry := fsm.OwnerOf([]byte(stored))
			if id == 0 || strings.IndexByte(shardWidePrefixes[id], key[0]) >= 0 {
				continue
			}

			typ := types[slices.IndexFunc(types, func(typ fsm.Type) bool { return typ.ID == id })]
			if slot, ok := typ.Slot(key, value); !ok || slot < shard.First || slot > shard.Last {
				t.Fatalf("%s %q: got slot %d, %v in the shard of the slots %d to %d", typ.Name, key, slot, ok, shard.First, shard.Last)
			}

			switch {
			case expiry:
				add(table{false, id, expiryPrefix}, string(key), nil)
			case id == limits.TypeID:
				add(table{false, id, 0}, string(key), value)
			default:
				add(table{false, id, key[0]}, string(key), mustValue(roundtrip.WithoutGeneration(id, key[0], value))(t))
			}
		}
	}

	return found
}

const pageHeads, metricRows = 'H', 'm'

// Key prefixes of rows of the queues data type.
const (
	outboxMessages = 0xE1
	scheduleRows   = 0xE4
	workflowRows   = 0xE8
)

// pause marks all queues and schedules as paused, as a restore does.
func (c contents) pause(t *testing.T) {
	t.Helper()
	rows := c[table{false, queues.TypeID, 'q'}]
	for key, value := range rows {
		var q queuestate.Queue
		mustValue(0, q.UnmarshalVT([]byte(value)))(t)
		q.Paused, q.Restored = true, !q.Paused
		rows[key] = string(mustValue(q.MarshalVT())(t))
	}

	rows = c[table{false, queues.TypeID, scheduleRows}]
	for key, value := range rows {
		var s queuestate.Schedule
		mustValue(0, s.UnmarshalVT([]byte(value)))(t)
		s.Paused, s.Restored, s.Next = true, !s.Paused, 0
		rows[key] = string(mustValue(s.MarshalVT())(t))
	}
}

// emptyRequiredTables returns the tables that the load should have filled but that are empty. Comparing an empty table would prove nothing about
// the restore.
func (c contents) emptyRequiredTables() (empty []table) {
	for tbl, prefixes := range map[table][]byte{
		{typeID: limits.TypeID}:          {0, expiryPrefix},
		{typeID: sessions.TypeID}:        {'s', 'u', 'a', 'e', 'x', expiryPrefix},
		{typeID: links.TypeID}:           {'l', 'i', 's', expiryPrefix},
		{typeID: usage.TypeID}:           {'u'},
		{typeID: queues.TypeID}:          {'q', 't', 'b', 'o', outboxMessages, scheduleRows, workflowRows},
		{typeID: notificationspb.TypeID}: {'u', 'n', 'd', 'j', 't', expiryPrefix},
		{typeID: activitypb.TypeID}:      {pageHeads, 'P'},
		{typeID: metricspb.TypeID}:       {pageHeads, 'P', metricRows, 's'},
		{typeID: suggestpb.TypeID}:       {pageHeads, 'P', 'i', 'p', 's', expiryPrefix},
		{typeID: kvpb.TypeID}:            {'e', 's'},
		{true, catalog.TypeID, 0}:        {'p', 'a'},
		{true, usage.TypeID, 0}:          {'i', 'v'},
	} {
		for _, tbl.prefix = range prefixes {
			if len(c[tbl]) == 0 {
				empty = append(empty, tbl)
			}
		}
	}

	return empty
}

func (c contents) mustEqual(t *testing.T, want contents) {
	t.Helper()
	tables := maps.Clone(want)
	maps.Copy(tables, c)

	for tbl := range tables {
		if len(c[tbl]) != len(want[tbl]) {
			t.Errorf("table %+v: got %d rows, want %d", tbl, len(c[tbl]), len(want[tbl]))
		}

		for key, value := range want[tbl] {
			if got, ok := c[tbl][key]; !ok || got != value {
				t.Errorf("table %+v, key %q: got %q, %v, want %q", tbl, key, got, ok, value)
				break
			}
		}
	}
}
