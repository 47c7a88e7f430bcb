package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Some web frameworks generate their own tokens and save the whole session at the end of each request. A request that starts
// before a logout and finishes after it would resurrect the session. To prevent that, a dropped or expired session leaves a
// tombstone, and saving over a tombstone is rejected.

// tombstoneTTL is the minimum time in milliseconds for which a tombstone is kept. It must be longer than any request
// that was running when the session ended.
const tombstoneTTL fsm.Time = 3600 * 1000

// saved is a session managed by a web framework, stored under the hash of its token. A dropped or expired session stays as a tombstone.
type saved struct {
	tombstone  bool
	until      fsm.Time
	ciphertext []byte
}

// Append implements fsm.Row.
func (s *saved) Append(dst []byte) []byte {
	dst = binary.AppendVarint(append(dst, wire.Bit(s.tombstone, 1)), int64(s.until))
	return appendCiphertext(dst, s.ciphertext)
}

func decodeSaved(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	s := &saved{tombstone: d.Byte() == 1, until: fsm.Time(d.Varint())}
	s.ciphertext = append([]byte(nil), decodeCiphertext(&d, MaxSaved)...)
	return s, d.Finish("saved session")
}

// readSaved returns the saved session or tombstone under key, even if it has expired, or nil if there is none.
func readSaved(from message.Reader, key []byte) (*saved, error) {
	stored, err := message.ReadRow(from, key, decodeSaved)
	if err != nil {
		return nil, fmt.Errorf("read saved session: %w", err)
	}
	s, _ := stored.(*saved)
	return s, nil
}

func (h *Hash) storageKey(prefix byte) []byte {
	return append(append(make([]byte, 0, 1+len(h)), prefix), h[:]...)
}

// SaveRequest saves a framework's session, which expires at Until.
type SaveRequest struct {
	Token      Hash
	Until      fsm.Time
	Ciphertext []byte
}

// Append appends the encoding.
func (req *SaveRequest) Append(dst []byte) []byte {
	dst = binary.AppendVarint(append(dst, req.Token[:]...), int64(req.Until))
	return appendCiphertext(dst, req.Ciphertext)
}

// Decode decodes what Append encoded.
func (req *SaveRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Token, req.Until, req.Ciphertext = decodeHash(&d), fsm.Time(d.Varint()), decodeCiphertext(&d, MaxSaved)
	return d.Finish("save session")
}

// ErrDropped is returned when a dropped session is saved, and ErrExpired when an expired one is saved.
var (
	ErrDropped = fsm.Errorf(fsm.Conflict, "the session was ended: it cannot be saved again")
	ErrExpired = fsm.Errorf(fsm.Conflict, "the session has expired: it cannot be saved again")
)

func save(tx *fsm.Tx, req *SaveRequest) (*FoundResult, error) {
	key := req.Token.storageKey(prefixSaved)
	prev, err := readSaved(tx, key)
	if err != nil {
		return nil, err
	}
	if prev != nil && prev.tombstone {
		return nil, ErrDropped
	}
	if prev != nil && prev.until <= tx.Now() {
		return nil, ErrExpired
	}

	until := min(req.Until, tx.Now()+fsm.Time(MaxLife))

	// An existing session already has an entry in the expiry index, due within maxSweepDelay and no later than its previous
	// expiry. Add another only if that entry could be due after the new expiry.
	if prev == nil || until < min(prev.until, tx.Now()+maxSweepDelay) {
		tx.ExpireAt(key, sweepAt(tx, until))
	}

	tx.PutRow(key, &saved{until: until, ciphertext: append([]byte(nil), req.Ciphertext...)})
	return &FoundResult{prev != nil && prev.until > tx.Now()}, nil
}

// TouchSavedLevel is the feature level of OpTouchSaved.
const TouchSavedLevel = 12

// touchSaved changes the expiry of an existing saved session. It ignores req.Ciphertext.
func touchSaved(tx *fsm.Tx, req *SaveRequest) (*FoundResult, error) {
	s, err := readSaved(tx, req.Token.storageKey(prefixSaved))
	if err != nil {
		return nil, err
	}
	if s == nil || s.tombstone || s.until <= tx.Now() {
		return &FoundResult{}, nil
	}
	return save(tx, &SaveRequest{Token: req.Token, Until: req.Until, Ciphertext: s.ciphertext})
}

// DropRequest ends a framework's session. It is also the request of OpFindSaved.
type DropRequest struct{ Token Hash }

// Append appends the encoding.
func (req *DropRequest) Append(dst []byte) []byte { return append(dst, req.Token[:]...) }

// Decode decodes what Append encoded.
func (req *DropRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Token = decodeHash(&d)
	return d.Finish("drop session")
}

func drop(tx *fsm.Tx, req *DropRequest) (*FoundResult, error) {
	key := req.Token.storageKey(prefixSaved)
	s, err := readSaved(tx, key)
	if err != nil {
		return nil, err
	}
	if s == nil || s.tombstone {
		return &FoundResult{}, nil
	}

	if inject.On(inject.NoTombstone) {
		tx.DeleteRow(key)
		return &FoundResult{s.until > tx.Now()}, nil
	}

	tx.PutRow(key, &saved{tombstone: true, until: max(s.until, tx.Now()+tombstoneTTL)})
	return &FoundResult{s.until > tx.Now()}, nil
}

// sweepSaved turns an expired saved session into a tombstone, and deletes an expired tombstone.
func sweepSaved(tx *fsm.Tx, key []byte) error {
	s, err := readSaved(tx, key)
	if err != nil || s == nil {
		return err
	}
	if tombstoneExpiry := s.until + tombstoneTTL; !s.tombstone && s.until <= tx.Now() && tombstoneExpiry > tx.Now() {
		s = &saved{tombstone: true, until: tombstoneExpiry}
		tx.PutRow(key, s)
	}

	if s.until > tx.Now() {
		tx.ExpireAt(key, sweepAt(tx, s.until))
		return nil
	}

	tx.DeleteRow(key)
	return nil
}

// Saved is a framework's session. Found is false if there is none.
type Saved struct {
	Found      bool
	Token      Hash
	Until      fsm.Time
	Ciphertext []byte
}

// Append appends the encoding.
func (r *Saved) Append(dst []byte) []byte {
	dst = append(append(dst, wire.Bit(r.Found, 1)), r.Token[:]...)
	return appendCiphertext(binary.AppendVarint(dst, int64(r.Until)), r.Ciphertext)
}

// Decode decodes what Append encoded.
func (r *Saved) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.decode(&d)
	return d.Finish("saved session")
}

func (r *Saved) decode(d *wire.Decoder) {
	r.Found, r.Token, r.Until, r.Ciphertext = d.Byte() == 1, decodeHash(d), fsm.Time(d.Varint()), decodeCiphertext(d, MaxSaved)
}

func findSaved(v *fsm.View, req *DropRequest) (*Saved, error) {
	s, err := readSaved(v, req.Token.storageKey(prefixSaved))
	if err != nil {
		return nil, err
	}
	if s == nil || s.tombstone || s.until <= v.Now() {
		return &Saved{}, nil
	}
	return &Saved{Found: true, Token: req.Token, Until: s.until, Ciphertext: s.ciphertext}, nil
}

// ScanSavedRequest reads the framework sessions of a shard, up to Limit at a time.
type ScanSavedRequest struct {
	After Hash // zero for the first page, then SavedList.Next
	Limit uint32
}

// Append appends the encoding.
func (req *ScanSavedRequest) Append(dst []byte) []byte {
	return binary.AppendUvarint(append(dst, req.After[:]...), uint64(req.Limit))
}

// Decode decodes what Append encoded.
func (req *ScanSavedRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.After = decodeHash(&d)
	req.Limit = uint32(d.InRange(1, MaxScan))
	return d.Finish("scan saved sessions")
}

// SavedList is a page of framework sessions. If More is true, the next page starts after Next.
type SavedList struct {
	List []Saved
	More bool
	Next Hash
}

// minSavedBytes is the size of the smallest encoded Saved.
const minSavedBytes = 35

// Append appends the encoding.
func (r *SavedList) Append(dst []byte) []byte {
	dst = append(append(dst, wire.Bit(r.More, 1)), r.Next[:]...)
	dst = binary.AppendUvarint(dst, uint64(len(r.List)))
	for i := range r.List {
		dst = r.List[i].Append(dst)
	}
	return dst
}

// Decode decodes what Append encoded.
func (r *SavedList) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.More, r.Next = d.Byte() == 1, decodeHash(&d)

	r.List = make([]Saved, d.Count(minSavedBytes))
	for i := range r.List {
		r.List[i].decode(&d)
	}
	return d.Finish("saved sessions")
}

func scanSaved(v *fsm.View, req *ScanSavedRequest) (*SavedList, error) {
	var page SavedList
	var visited, size int
	err := message.EachRaw(v, append(req.After.storageKey(prefixSaved), 0), []byte{prefixSaved + 1}, func(key, value []byte) (bool, error) {
		if visited == int(req.Limit) || size > maxPageBytes {
			page.More = true
			return false, nil
		}
		visited++

		stored, err := decodeSaved(value)
		if err != nil {
			return false, err
		}

		copy(page.Next[:], key[1:])
		if s := stored.(*saved); !s.tombstone && s.until > v.Now() {
			page.List = append(page.List, Saved{true, page.Next, s.until, s.ciphertext})
			size += len(s.ciphertext)
		}
		return true, nil
	})

	return &page, err
}
