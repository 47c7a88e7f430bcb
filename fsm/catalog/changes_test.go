package catalog

import (
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// A reader that is at most MaxChanges changes behind gets the changes. A reader that is further behind gets an error that
// satisfies IsBehind.
func TestChangeFeedKeepsExactlyMaxChanges(t *testing.T) {
	c := setUp(t, 1)
	c.OpenOnce = true
	c.create("a")

	clients := manyClients(MaxAssign)
	for _, _, err := c.changes(0); !IsBehind(err); _, _, err = c.changes(0) {
		if err != nil {
			t.Fatal(err)
		}
		c.assignMany("a", clients)
	}

	revision := c.topology().Cluster.Revision
	if revision <= MaxChanges || revision > MaxChanges+MaxAssign {
		t.Fatalf("the ring wrapped at revision %d", revision)
	}

	for since, behind := range map[uint64]bool{
		0: true, revision - MaxChanges - 1: true, revision - MaxChanges: false, revision - 1: false, revision: false,
		revision + 1: true, 1 << 63: true,
	} {
		list, newest, err := c.changes(since)
		if IsBehind(err) != behind || (!behind && err != nil) {
			t.Fatalf("changes since %d of %d: %v", since, revision, err)
		}

		equal(t, "newest", newest, revision)
		if behind {
			continue
		}

		equal(t, "changes", len(list), revision-since)
		for i, ch := range list {
			rev := since + 1 + uint64(i)
			want := Change{Revision: rev, Client: clients[(rev-2)%MaxAssign]} // the first change is the policy's
			if ch != want {
				t.Fatalf("change: %+v, want %+v", ch, want)
			}
		}
	}
}

// If the ring buffer of changes has a gap, for example after a storage error, readers must read all records again.
func TestChangesReportAGapInTheRing(t *testing.T) {
	c := setUp(t, 1)
	for i := range 5 {
		c.create(fmt.Sprint(i))
	}

	putRawRecord(c, numberedKey(prefixChange, 3), Change{Revision: 3 + MaxChanges})
	if _, _, err := c.changes(2); !IsBehind(err) {
		t.Errorf("across the gap: got error %v, want errBehind", err)
	}

	if list, _, err := c.changes(3); err != nil || len(list) != 2 {
		t.Errorf("after the gap: got %v, %v; want 2 changes", list, err)
	}
	if IsBehind(errors.New("other")) || IsBehind(nil) {
		t.Error("IsBehind is true for another error")
	}
}

// A replica must stop when a record has an unknown field, because it cannot know what the field means.
func TestUnknownFieldIsAnError(t *testing.T) {
	c := setUp(t, 1)
	c.Put([]byte("\x02"+keyCluster), []byte(`{"ID":"c1","Later":1}`))
	v := c.View()
	defer v.Close()

	if _, _, err := ReadTopology(View(v), nil); !errors.Is(err, fsm.ErrCorrupt) {
		t.Errorf("topology: got error %v, want ErrCorrupt", err)
	}
	if _, _, err := Changes(View(v), 0); !errors.Is(err, fsm.ErrCorrupt) {
		t.Errorf("changes: got error %v, want ErrCorrupt", err)
	}
}

// Type.Check must detect a record without its index key, and an index key without its record.
func TestCheckFindsInconsistentIndexes(t *testing.T) {
	for name, corrupt := range map[string]func(c *testCatalog){
		"assignment without client": func(c *testCatalog) { putRawRecord(c, assignmentKey("y", 1), Assignment{Policy: 1, Client: "y"}) },
		"client without assignment": func(c *testCatalog) { putRawRecord(c, clientKey(1, "y"), Empty{}) },
		"name without policy":       func(c *testCatalog) { putRawRecord(c, []byte(prefixName+"b"), uint32(2)) },
		"assignment and client of different names": func(c *testCatalog) {
			putRawRecord(c, assignmentKey("y", 1), Assignment{Policy: 1, Client: "y"})
			putRawRecord(c, clientKey(1, "z"), Empty{})
		},
		"name of another policy": func(c *testCatalog) {
			putRawRecord(c, numberedKey(prefixPolicy, 2), Policy{Number: 2, Name: "b"})
			putRawRecord(c, []byte(prefixName+"b"), uint32(1))
		},
		"assignment to no policy": func(c *testCatalog) {
			putRawRecord(c, assignmentKey("y", 9), Assignment{Policy: 9, Client: "y"})
			putRawRecord(c, clientKey(9, "y"), Empty{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := setUp(t, 1)
			c.create("a")
			c.assignMany("a", []string{"x"})
			c.Check()

			corrupt(c)
			if err := Type().Check(c.View(), c.Now); err == nil {
				t.Error("Check did not detect the inconsistency")
			}
		})
	}
}
