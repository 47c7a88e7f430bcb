package fsm

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// expect executes a call and checks the code of its result.
func (r *harness) expect(want Code, c Call) []byte {
	r.t.Helper()
	got := r.apply(Entry{Level: Level, Frames: []Frame{{Calls: []Call{c}}}}).Frames[0].Results[0]
	if got.Code != want {
		r.t.Fatalf("command %d of type %d: got %v %q, want %v", c.Op, c.Type, got.Code, got.Body, want)
	}
	return got.Body
}

func restoreCall(op uint8, attempt uint64) Call {
	return Call{Op: op, Body: Restore{Attempt: attempt, Types: []uint8{listType}, Base: 1000}.Append(nil)}
}

func (r *harness) beginRestore(attempt uint64) {
	r.t.Helper()
	r.expect(OK, restoreCall(OpBeginRestore, attempt))
	for r.m.restore.Phase != Loading {
		r.expect(OK, restoreCall(OpClear, attempt))
	}
}

func listRow(key string, numbers ...byte) []byte {
	return AppendRow(nil, append([]byte{listType}, key...), numbers)
}

func expiryRow(key string) []byte {
	return AppendRow(nil, appendExpiryKey(nil, epoch-1, listType, []byte(key)), nil)
}

func loadCall(attempt, number uint64, rows []byte) Call {
	return (&Load{Attempt: attempt, Number: number, Rows: rows}).Call()
}

func TestATypeIsFencedUntilItsRestoreIsCommitted(t *testing.T) {
	r := newHarness(t)
	r.beginRestore(1)
	r.expect(OK, loadCall(1, 1, append(listRow("a", 1), expiryRow("a")...)))
	r.flush()
	r.reopen()
	r.expect(Restoring, call(opAppend, "a", 2))

	keyed := Frame{Client: [16]byte{15: 1}, Seq: 1, Deadline: epoch, Retention: MaxRetention, Calls: []Call{call(opAppend, "a", 3)}}
	r.frame(keyed)
	r.apply(Entry{Kind: Sweep})

	read := []Call{call(opRead, "a", 0)}
	fromMemory, _, _ := r.m.Query(read)
	fromStore, _, _ := r.reg.Query(r.store.View(), read)
	if fromMemory[0].Code != Restoring || fromStore[0].Code != Restoring {
		t.Errorf("queries: got %v and %v, want restoring", fromMemory, fromStore)
	}

	r.expect(OK, restoreCall(OpCommitRestore, 1))
	r.frame(keyed)
	if got := r.list("a"); got != "[1 3]" {
		t.Errorf("got %s, want [1 3]: the 1 from the backup and the 3 from the retried request", got)
	}

	r.now += fencedDelay
	r.apply(Entry{Kind: Sweep})
	if got := r.list("a"); got != "-" {
		t.Errorf("got %s after the postponed sweep, want no list", got)
	}
}

func TestARestoreDoesNotOverwriteData(t *testing.T) {
	r := newHarness(t)
	r.expect(OK, call(opAppendRow, "only in the cache", 1))
	r.expect(Conflict, restoreCall(OpBeginRestore, 1))
	r.expect(Conflict, restoreCall(OpClear, 0))
	r.expect(Conflict, loadCall(0, 1, listRow("a", 1)))
}

func TestNewRestoreAttemptDiscardsPreviousAttempt(t *testing.T) {
	r := newHarness(t)
	r.beginRestore(1)

	rows := expiryRow("a")
	for i := range maxScanned + 10 {
		rows = append(rows, listRow(fmt.Sprint(i), 1)...)
	}

	r.expect(OK, loadCall(1, 1, rows))
	r.beginRestore(2)

	for _, late := range []Call{loadCall(1, 1, rows), restoreCall(OpBeginRestore, 1), restoreCall(OpCommitRestore, 1)} {
		r.expect(Conflict, late)
	}

	r.expect(OK, loadCall(2, 1, listRow("a", 2)))
	r.expect(OK, restoreCall(OpCommitRestore, 2))
	r.apply(Entry{Kind: Sweep})
	if count := r.expect(OK, call(opCount, "", 0)); string(count) != "\x01" || r.list("a") != "[2]" {
		t.Errorf("got %v keys and the list %s, want 1 and [2]", count, r.list("a"))
	}
}

func TestPiecesOfARowAreLoadedOnceAndInOrder(t *testing.T) {
	r := newHarness(t)
	r.beginRestore(1)
	row := listRow("a", 1, 2, 3)
	first := (&Load{Attempt: 1, Number: 1, More: true, Rows: row[:5]}).Call()
	r.expect(Conflict, loadCall(1, 2, row[5:]))
	r.expect(OK, first)
	r.flush()
	r.reopen()
	r.expect(OK, first)
	r.expect(OK, loadCall(1, 2, row[5:]))

	r.expect(OK, restoreCall(OpCommitRestore, 1))
	if got := r.list("a"); got != "[1 2 3]" {
		t.Errorf("got %s, want [1 2 3]", got)
	}
}

func TestMalformedRowsFailTheRestoreButNotTheReplica(t *testing.T) {
	for _, rows := range [][]byte{
		{200}, listRow("a", 1)[:4], listRow(""), expiryRow(""), AppendRow(nil, nil, nil), AppendRow(nil, []byte(keyApplied), nil),
		AppendRow(nil, []byte("unknown type"), nil), AppendRow(nil, appendExpiryKey(nil, epoch, 0, []byte("client")), nil),
	} {
		r := newHarness(t)
		r.beginRestore(1)
		r.expect(Invalid, loadCall(1, 1, rows))
		r.expect(Conflict, loadCall(1, 1, rows))
		r.expect(Conflict, restoreCall(OpCommitRestore, 1))
	}
}

func TestBackupOmitsGroupLocalRows(t *testing.T) {
	r := newHarness(t)
	r.beginRestore(1)
	r.expect(OK, restoreCall(OpCommitRestore, 1))
	r.frame(Frame{Client: [16]byte{15: 1}, Seq: 1, Deadline: epoch, Retention: MaxRetention, Calls: []Call{call(opAppend, "a", 3)}})
	r.flush()

	row := string([]byte{listType, 'a'})
	for from, want := range map[string]string{"": KeyRestore + prefixExpiry + row, KeyRestore + "\x00": prefixExpiry + row, row: row} {
		got := ""
		err := ScanBackup(r.store.View(), []byte(from), func(key, _ []byte) bool {
			got += string(key[:2])
			return true
		})
		if got != want || err != nil {
			t.Errorf("from %q: got the prefixes %q and error %v, want %q", from, got, err, want)
		}
	}
}

func TestRestoreEncodingsDoNotChange(t *testing.T) {
	state := Restore{"id", 1, Loading, []uint8{3}, 4, true, false, nil, []byte{5}, 6, 7, []uint8{8}}
	l := Load{Attempt: 1, Number: 2, More: true, From: Origin{First: 300}, Rows: listRow("a", 1)}
	fsmtest.GoldenFile(t, "restore.golden", fmt.Sprintf("%s\n%x\n", state.Append(nil), l.Call()))

	perType := Restore{PerType: true, Restored: []RestoredType{{1, true, 2, []ObjectSource{{"folder", "bucket", "via"}}}}}
	fsmtest.GoldenFile(t, "restore-per-type.golden", fmt.Sprintf("%s\n", perType.Append(nil)))
}
