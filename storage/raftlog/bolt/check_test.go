package bolt

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Damage either prevents the log from opening or does not affect what is read. It never crashes the process, and
// damaged data is never returned.
func TestADamagedFileIsRejectedWithoutACrash(t *testing.T) {
	path := filepath.Join(t.TempDir(), "group-1.db")
	good, entries := writeSampleLog(t, path)
	if !openAndVerify(t, path, "no damage", good, entries) {
		t.Fatal("the file is rejected without damage")
	}

	page := os.Getpagesize()
	random := rand.New(rand.NewPCG(1, 1))
	noise := func(b []byte) {
		for i := range b {
			b[i] = byte(random.Uint32())
		}
	}

	for name, damage := range map[string]func(b []byte) []byte{
		"cut in half":       func(b []byte) []byte { return b[:len(b)/2] },
		"cut to three":      func(b []byte) []byte { return b[:3*page] },
		"only meta":         func(b []byte) []byte { return b[:2*page] },
		"cut in a page":     func(b []byte) []byte { return b[:page+7] },
		"no meta":           func(b []byte) []byte { noise(b[:2*page]); return b },
		"zeroes after meta": func(b []byte) []byte { clear(b[2*page:]); return b },
		"noise after meta":  func(b []byte) []byte { noise(b[2*page:]); return b },
	} {
		if openAndVerify(t, path, name, damage(slices.Clone(good)), entries) {
			t.Errorf("%s: opened", name)
		}
	}

	for at := 0; at < len(good); at += page {
		for _, from := range []int{0, 16} { // damage the page header, which BoltDB checks in part, or the bytes after it
			b := slices.Clone(good)
			noise(b[at+from:][:64])
			if opens := openAndVerify(t, path, fmt.Sprint("noise in page ", at/page), b, entries); opens && at < 2*page {
				t.Errorf("noise in page %d: opened", at/page)
			}
		}
	}
}

func TestCheckAcceptsWhateverBoltDBWrites(t *testing.T) {
	dir := t.TempDir()
	group := uint32(0)
	rapid.Check(t, func(t *rapid.T) {
		group++
		p, err := Open(Options{Dir: dir})
		if err != nil {
			t.Fatal(err)
		}

		l, err := p.Open(group)
		if err != nil {
			t.Fatal(err)
		}

		first := uint64(1)
		next := uint64(1)
		for range rapid.IntRange(1, 12).Draw(t, "steps") {
			switch rapid.IntRange(0, 5).Draw(t, "step") {
			case 0, 1:
				size := rapid.SampledFrom([]int{0, 10, 300, 2000, 5000, 20_000}).Draw(t, "size")
				var entries []*raft.Log
				for range rapid.IntRange(1, 100).Draw(t, "entries") {
					entries = append(entries, &raft.Log{Index: next, Term: 1, Data: make([]byte, size)})
					next++
				}
				err = l.StoreLogs(entries)
			case 2: // as after a snapshot
				to := rapid.Uint64Range(first, next).Draw(t, "to")
				err = l.DeleteRange(first, to-1)
				first = to
			case 3: // as after a conflict with the leader's entries
				from := rapid.Uint64Range(first, next).Draw(t, "from")
				err = l.DeleteRange(from, next-1)
				next = from
			case 4:
				err = errors.Join(l.SetUint64([]byte(raftlog.KeyCurrentTerm), next), l.SetUint64([]byte(raftlog.KeyVoteTerm), next), l.Set([]byte(raftlog.KeyVoteCandidate), make([]byte, rapid.IntRange(0, 40).Draw(t, "candidate"))))
			case 5:
				if err = l.Close(); err == nil {
					l, err = p.Open(group)
				}
			}

			if err != nil {
				t.Fatal(err)
			}
			if _, err := l.(*log).checkFile(); err != nil { // as if the process had been killed now
				t.Fatal(err)
			}
		}

		if err := l.Destroy(); err != nil {
			t.Fatal(err)
		}
	})
}

func TestAFlippedBitIsFound(t *testing.T) {
	path := filepath.Join(t.TempDir(), "group-1.db")
	good, entries := writeSampleLog(t, path)
	if !openAndVerify(t, path, "no damage", good, entries) {
		t.Fatal("the file is rejected without damage")
	}

	for _, stored := range [][]byte{entries[3].Data, []byte("vote of node"), binary.BigEndian.AppendUint64(nil, currentTerm), []byte("Vote"), []byte(raftlog.KeyCurrentTerm)} {
		if !bytes.Contains(good, stored) {
			t.Fatalf("%.20q is not in the file", stored)
		}

		for _, bit := range []int{0, len(stored)*8 - 1} {
			flipped := slices.Clone(stored)
			flipped[bit/8] ^= 1 << (bit % 8)
			file := bytes.ReplaceAll(good, stored, flipped) // free pages may contain it too
			if openAndVerify(t, path, "a flipped bit", file, entries) {
				t.Errorf("bit %d of %.20q flipped: opened", bit, stored)
			}
		}
	}
}

// A flipped bit in the structure around keys and values must be either detected or harmless. Page numbers are not flipped: a
// wrong one can point to an older version of the page.
func TestAFlippedBitInAPageIsFoundOrDoesNotMatter(t *testing.T) {
	const every = 53 // testing every bit would take minutes
	path := filepath.Join(t.TempDir(), "group-1.db")
	good, entries := writeSampleLog(t, path)
	page := os.Getpagesize()

	flipped := 0
	rejected := 0
	for at := 2 * page; at < len(good); at += page {
		if kind := binary.NativeEndian.Uint16(good[at+8:]); (kind != kindBranch && kind != kindLeaf) || binary.NativeEndian.Uint64(good[at:]) != uint64(at/page) {
			continue
		}

		count := int(binary.NativeEndian.Uint16(good[at+10:]))
		for bit := at % every; bit < 8*(pageHeader+count*elementBytes); bit += every {
			if binary.NativeEndian.Uint16(good[at+8:]) == kindBranch && bit/8 >= pageHeader && bit/8%elementBytes >= 8 {
				continue
			}

			b := slices.Clone(good)
			b[at+bit/8] ^= 1 << (bit % 8)
			flipped++
			if !openAndVerify(t, path, fmt.Sprintf("bit %d of page %d", bit, at/page), b, entries) {
				rejected++
			}
		}
	}

	if rejected == 0 {
		t.Errorf("none of %d flipped bits was found", flipped)
	}

	t.Logf("%d of %d flipped bits were rejected", rejected, flipped)
}

// If checkFile missed these errors, BoltDB would panic on them in its own goroutine and crash the process.
func TestAWrongTreeOfPagesIsFound(t *testing.T) {
	path := filepath.Join(t.TempDir(), "group-1.db")
	good, _ := writeSampleLog(t, path)
	page := os.Getpagesize()

	// element returns element i of a page.
	element := func(page []byte, i int) []byte { return page[pageHeader+i*elementBytes:][:elementBytes] }
	swap := func(a, b []byte) {
		for i := range a {
			a[i], b[i] = b[i], a[i]
		}
	}

	const buckets = 0 // selects the page with the buckets
	tests := []struct {
		name   string
		kind   uint16
		damage func(page []byte)
	}{
		{"no buckets", buckets, func(p []byte) { p[10] = 0; clear(p[pageHeader:]) }},
		{"one bucket", buckets, func(p []byte) {
			first := element(p, 0)
			second := element(p, 1)
			size := binary.NativeEndian.Uint32(second[8:]) + binary.NativeEndian.Uint32(second[12:])
			from := pageHeader + elementBytes + binary.NativeEndian.Uint32(second[4:])
			copy(first, second)
			binary.NativeEndian.PutUint32(first[4:], elementBytes)
			copy(second, p[from:][:size])
			p[10] = 1
		}},
		{"swapped pages", kindBranch, func(p []byte) { swap(element(p, 0)[8:], element(p, 1)[8:]) }},
		{"a page twice", kindBranch, func(p []byte) { copy(element(p, 0)[8:], element(p, 1)[8:]) }},
		{"a page that is not in use", kindBranch, func(p []byte) { binary.NativeEndian.PutUint64(element(p, 0)[8:], 1<<40) }},
		{"a page for metas", kindBranch, func(p []byte) { binary.NativeEndian.PutUint64(element(p, 0)[8:], 1) }},
		{"no elements", kindBranch, func(p []byte) { binary.NativeEndian.PutUint16(p[10:], 0) }},
		{"fewer elements", kindBranch, func(p []byte) { p[10]-- }},
		{"fewer elements of a leaf", kindLeaf, func(p []byte) { p[10]-- }},
		{"no elements of a leaf", kindLeaf, func(p []byte) { p[10] = 0 }},
		{"more elements than fit", kindBranch, func(p []byte) { binary.NativeEndian.PutUint16(p[10:], 1<<15) }},
		{"a page that is too long", kindLeaf, func(p []byte) { p[12]++ }},
		{"a page that extends beyond the file", kindLeaf, func(p []byte) { p[15]++ }},
		{"keys in the wrong order", kindLeaf, func(p []byte) {
			first := element(p, 0)
			second := element(p, 1)
			at := binary.NativeEndian.Uint32(first[4:])
			binary.NativeEndian.PutUint32(first[4:], binary.NativeEndian.Uint32(second[4:])+elementBytes)
			binary.NativeEndian.PutUint32(second[4:], at-elementBytes)
		}},
		{"a key of the next page", kindLeaf, func(p []byte) {
			last := element(p, int(p[10])-1)
			at := pageHeader + (int(p[10])-1)*elementBytes + int(binary.NativeEndian.Uint32(last[4:]))
			p[at] = 0xff
		}},
		{"a key beyond the page", kindLeaf, func(p []byte) { element(p, 0)[7] = 1 }},
		{"a value beyond the page", kindLeaf, func(p []byte) { element(p, 1)[15] = 1 }},
		{"another kind of page", kindLeaf, func(p []byte) { p[8] = 0x10 }},
	}

	root := binary.NativeEndian.Uint64(good[pageHeader+16:])
	if binary.NativeEndian.Uint64(good[pageHeader+48:]) < binary.NativeEndian.Uint64(good[page+pageHeader+48:]) {
		root = binary.NativeEndian.Uint64(good[page+pageHeader+16:])
	}

	top := good[root*uint64(page):][:page]
	logs := element(top, 1) // element 0 is the conf bucket
	value := top[pageHeader+elementBytes+binary.NativeEndian.Uint32(logs[4:])+binary.NativeEndian.Uint32(logs[8:]):]

	branch := binary.NativeEndian.Uint64(value)
	for _, test := range tests {
		b := slices.Clone(good)
		p := b[branch*uint64(page):][:page]

		switch test.kind {
		case buckets:
			p = b[root*uint64(page):][:page]
		case kindLeaf:
			p = b[binary.NativeEndian.Uint64(element(p, 2)[8:])*uint64(page):][:page]
		}

		if kind, count := binary.NativeEndian.Uint16(p[8:]), binary.NativeEndian.Uint16(p[10:]); (test.kind != buckets && kind != test.kind) || count < 2 {
			t.Fatalf("a page of kind %d with %d elements", kind, count)
		}

		test.damage(p)
		if err := os.WriteFile(path, b, 0o600); err != nil {
			t.Fatal(err)
		}

		l := &log{provider: &Provider{}, path: path, group: 1}
		if _, err := l.checkFile(); !errors.Is(err, raftlog.ErrCorrupt) {
			t.Errorf("%s: %v", test.name, err)
		}
	}
}

// A file without any commit can be opened, but not read-only.
func TestANewFileCannotBeOpenedReadOnly(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "group-1.db")
	db, err := bbolt.Open(path, 0o600, nil) // as if the process had been killed now
	if err != nil {
		t.Fatal(err)
	}

	if err := db.Close(); err != nil {
		t.Fatal(err)
	}

	for _, test := range []struct{ readOnly, opens bool }{{true, false}, {false, true}, {true, true}} {
		p, err := Open(Options{Dir: dir, ReadOnly: test.readOnly})
		if err != nil {
			t.Fatal(err)
		}

		l, err := p.Open(1)
		if test.opens != (err == nil) || errors.Is(err, raftlog.ErrCorrupt) {
			t.Errorf("read only %v: %v", test.readOnly, err)
		}

		if err == nil {
			if first, err := l.FirstIndex(); first != 0 || err != nil {
				t.Errorf("read only %v: the first entry is %d, %v", test.readOnly, first, err)
			}
			if err := l.Close(); err != nil {
				t.Error(err)
			}
		}
	}
}

func TestABucketAmongEntriesIsRejected(t *testing.T) {
	path := filepath.Join(t.TempDir(), "group-1.db")
	writeSampleLog(t, path)
	db, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}

	if err := errors.Join(db.Update(func(tx *bbolt.Tx) error {
		_, err := tx.Bucket([]byte(logBucket)).CreateBucket([]byte("eight by"))
		return err
	}), db.Close()); err != nil {
		t.Fatal(err)
	}

	p, err := Open(Options{Dir: filepath.Dir(path)})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := p.Open(1); !errors.Is(err, raftlog.ErrCorrupt) {
		t.Errorf("opened: %v", err)
	}
}

const currentTerm = 0x5a17_c0de_9e3b_7712 // occurs nowhere else in the file

// writeSampleLog creates a log and returns the content of its file, and its entries.
func writeSampleLog(t *testing.T, path string) (file []byte, entries []*raft.Log) {
	t.Helper()
	p, err := Open(Options{Dir: filepath.Dir(path)})
	if err != nil {
		t.Fatal(err)
	}

	l, err := p.Open(1)
	if err != nil {
		t.Fatal(err)
	}

	random := rand.NewChaCha8([32]byte{1})
	for i := range uint64(60) {
		small := make([]byte, 900)
		large := make([]byte, 9000)
		_, _ = random.Read(small)
		_, _ = random.Read(large)

		two := []*raft.Log{{Index: 2*i + 1, Term: 1, Data: small, Extensions: []byte("of another layer")}, {Index: 2*i + 2, Term: 1, Data: large}}
		if err := l.StoreLogs(two); err != nil {
			t.Fatal(err)
		}
		entries = append(entries, two...)
	}

	if err := errors.Join(l.SetUint64([]byte(raftlog.KeyCurrentTerm), currentTerm), l.SetUint64([]byte(raftlog.KeyVoteTerm), 1),
		l.Set([]byte(raftlog.KeyVoteCandidate), []byte("vote of node")), l.Close()); err != nil {
		t.Fatal(err)
	}

	if file, err = os.ReadFile(path); err != nil {
		t.Fatal(err)
	}
	return file, entries
}

// openAndVerify replaces the file at path, opens it and reports whether that succeeded. If so, it also checks that the entries, the
// term and the vote are unchanged.
func openAndVerify(t *testing.T, path, name string, file []byte, entries []*raft.Log) bool {
	t.Helper()
	if err := errors.Join(os.Remove(path), os.WriteFile(path, file, 0o600)); err != nil { // as a new file, because a panic leaves the old one locked
		t.Fatal(err)
	}

	p, err := Open(Options{Dir: filepath.Dir(path)})
	if err != nil {
		t.Fatal(err)
	}

	l, err := p.Open(1)
	if err != nil {
		if !errors.Is(err, raftlog.ErrCorrupt) {
			t.Errorf("%s: %v", name, err)
		}
		return false
	}

	defer l.Close()
	for _, want := range entries {
		var got raft.Log
		if err := l.GetLog(want.Index, &got); err != nil {
			t.Errorf("%s: entry %d: %v", name, want.Index, err)
		} else if !bytes.Equal(got.Data, want.Data) || !bytes.Equal(got.Extensions, want.Extensions) || got.Term != want.Term {
			t.Errorf("%s: entry %d has changed", name, want.Index)
		}
	}

	if term, err := l.GetUint64([]byte(raftlog.KeyCurrentTerm)); err != nil || term != currentTerm {
		t.Errorf("%s: the term is %x, %v", name, term, err)
	}
	if vote, err := l.Get([]byte(raftlog.KeyVoteCandidate)); err != nil || string(vote) != "vote of node" {
		t.Errorf("%s: the vote is %q, %v", name, vote, err)
	}
	return true
}

// Reading a file must never panic, whatever its content is.
func FuzzCheck(f *testing.F) {
	path := filepath.Join(f.TempDir(), "group-1.db")
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{PageSize: 512, NoFreelistSync: true}) // small pages make fuzzing faster
	if err != nil {
		f.Fatal(err)
	}

	if err := errors.Join(db.Update(func(tx *bbolt.Tx) error {
		entries, err := tx.CreateBucket([]byte(logBucket))
		if err != nil {
			return err
		}

		for i := range uint64(5) {
			if err := entries.Put(binary.BigEndian.AppendUint64(nil, i), make([]byte, 200)); err != nil {
				return err
			}
		}

		_, err = tx.CreateBucket([]byte(confBucket))
		return err
	}), db.Close()); err != nil {
		f.Fatal(err)
	}

	good, err := os.ReadFile(path)
	if err != nil {
		f.Fatal(err)
	}

	f.Add(good[:16*512])
	f.Fuzz(func(t *testing.T, file []byte) {
		for i := range 2 { // with valid checksums the fuzzer gets beyond the meta pages
			if at := i*512 + pageHeader; len(file) >= at+metaChecksumOffset+8 {
				sum := fnv.New64a()
				_, _ = sum.Write(file[at:][:metaChecksumOffset])
				binary.NativeEndian.PutUint64(file[at+metaChecksumOffset:], sum.Sum64())
			}
		}

		path := filepath.Join(t.TempDir(), "group-1.db")
		if err := os.WriteFile(path, file, 0o600); err != nil {
			t.Fatal(err)
		}

		if _, err := (&log{provider: &Provider{}, path: path, group: 1}).checkFile(); err != nil && !errors.Is(err, raftlog.ErrCorrupt) {
			t.Error(err)
		}
	})
}
