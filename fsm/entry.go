package fsm

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"

	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Limits for frames and clients. All replicas must use the same values, because they determine which frames are rejected.
const (
	MaxOps        = 512              // operations in a frame, and in an entry
	MaxFrameBytes = sizes.MaxFrame   // encoded size of a frame with one operation, which may fill an entry of its own
	MaxBatchBytes = 256 << 10        // encoded size of several operations or frames that share an entry
	MaxWindow     = 16               // unacknowledged frames of one client in one shard
	MaxDeadline   = 60_000           // longest time from the first receipt of a frame to its deadline, in milliseconds
	MaxClients    = 65_536           // client records in one shard
	MaxOneShots   = 1 << 25          // records of one-shot clients in one shard; see OneShotClientID
	MaxRetention  = 24 * 3600 * 1000 // longest Frame.Retention, in milliseconds
)

// legacyMaxOneShots is MaxOneShots below IdempotencyLevel.
const legacyMaxOneShots = 1 << 20

// EntryKind says what an entry does. The values are stored in the log and must not change.
type EntryKind uint8

// Kinds of entries.
const (
	Commands  EntryKind = 0 // carries frames from clients
	TermStart EntryKind = 1 // first entry of a new leader, which commits all earlier entries; repeated after a stall, see Outage
	Sweep     EntryKind = 2 // deletes a bounded number of expired rows
	NoopEntry EntryKind = 3 // only advances shard time
	// LegacyChecksum is the checksum entry of feature level 4, whose hash included error messages. This build computes no
	// hash for it and treats it as a NoopEntry.
	LegacyChecksum EntryKind = 4
	Split          EntryKind = 5 // gives the upper slots to a new shard; see split.go
	Checksum       EntryKind = 6 // every replica hashes its state at this entry; see checksum.go
	Skip           EntryKind = 7 // skips a part of an earlier entry that no replica could apply; see fault.go
	StartRewind    EntryKind = 8 // begins a rewind, which sets shard time back to the entry's time; see rewind.go
)

func (k EntryKind) isChecksum() bool { return k == Checksum || k == LegacyChecksum }

// Frame is a list of commands from one client for one shard. The commands are executed together, in order and exactly
// once. A frame is not a transaction: a command that fails does not affect the others.
type Frame struct {
	// Client is the random id of the client process, or an id made by OneShotClientID. If it is zero, the frame is anonymous: it
	// is not recorded, and a retry executes it again.
	Client [16]byte
	// Seq is the frame's sequence number. Each client numbers its frames from 1, separately for each shard.
	Seq uint64
	// AckUpTo is a cumulative acknowledgement: the client has the results of all frames up to and including this number.
	AckUpTo uint64
	// Deadline is the shard time after which the frame is rejected. The SDK's retries keep the deadline of the first attempt.
	// A retry with an idempotency key gets a new deadline, and is recognized for as long as Retention says.
	Deadline Time
	// Retention is how long the client's record is kept after the deadline; 0 means twice MaxDeadline. A request with an
	// idempotency key uses the key's TTL.
	Retention Millis
	// Fingerprint is a hash of the request as the client sent it, or 0 to disable the check. A frame that reuses the
	// sequence number or idempotency key of a different request is rejected with Conflict. Calls cannot be compared instead: they
	// include the policies that applied when the node built them, so they can differ between attempts.
	Fingerprint uint64
	// Owner is the hash of the sending principal, or 0 for a sender that needs no credential. The client's record counts against that
	// principal's fair share of the shard's client records. A non-zero value requires FairShareLevel.
	Owner uint64
	// Fence makes the frame conditional: it is rejected with Fenced if a later attempt of its request has taken over. A non-zero
	// value requires IdempotencyLevel.
	Fence Fence
	Calls []Call
}

// Entry is the decoded content of one Raft log entry.
type Entry struct {
	Kind EntryKind
	// Time is the leader's clock when it proposed the entry.
	Time Time
	// Level is the feature level that all members had when the entry was proposed. Commands and sweeps behave as they did
	// at that level, whenever and wherever they are applied. Only Commands, Sweep and TermStart entries have a level. In
	// the catalog's log, Level may be 0 even for those kinds: a node running build b01553cd writes 0 until it has read the topology.
	Level  int
	Frames []Frame
	// MajorityHash, in a Checksum entry, is the hash that most replicas had at an earlier Checksum entry; zero if unknown.
	MajorityHash StateHash
	// DivergedReplicas, in a Checksum entry, is the number of replicas whose hash was different from MajorityHash.
	DivergedReplicas uint64
	// Split describes a Split entry.
	Split SplitSpec
	// Skip describes a Skip entry.
	Skip SkipSpec
}

// ErrCorrupt is wrapped by errors about data that cannot be decoded.
var ErrCorrupt = wire.ErrCorrupt

const (
	entryVersion         = 1
	entryVersionDiverged = 2 // a Checksum entry with DivergedReplicas
	entryVersionLevel    = 3 // an entry with a Level
	entryHeader          = 5 // size of the version and the checksum, in bytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Append appends the entry's encoding to dst: the version, a CRC-32C of the rest, the kind, time, level and frames, and
// then the fields specific to a Checksum, Split or Skip entry.
func (e *Entry) Append(dst []byte) []byte {
	start := len(dst)
	version := byte(entryVersion)

	switch {
	case e.DivergedReplicas != 0:
		version = entryVersionDiverged
	case e.Level != 0:
		version = entryVersionLevel
	}

	dst = append(dst, version, 0, 0, 0, 0, byte(e.Kind))
	dst = binary.AppendVarint(dst, int64(e.Time))
	if version == entryVersionLevel {
		dst = binary.AppendUvarint(dst, uint64(e.Level))
	}

	dst = binary.AppendUvarint(dst, uint64(len(e.Frames)))
	for i := range e.Frames {
		dst = e.Frames[i].Append(dst)
	}

	if e.Kind.isChecksum() {
		dst = binary.AppendUvarint(dst, e.MajorityHash.Index)
		dst = binary.LittleEndian.AppendUint64(dst, e.MajorityHash.Hash)
		if e.DivergedReplicas != 0 {
			dst = binary.AppendUvarint(dst, e.DivergedReplicas)
		}
	}

	if e.Kind == Split {
		dst = e.Split.append(dst)
	}
	if e.Kind == Skip {
		dst = binary.AppendUvarint(e.Skip.append(dst), e.Skip.Term)
	}

	sum := crc32.Checksum(dst[start+entryHeader:], castagnoli)
	binary.LittleEndian.PutUint32(dst[start+1:], sum)
	return dst
}

// DecodeEntry decodes one entry. The bodies of its calls alias b. Errors wrap ErrCorrupt.
func DecodeEntry(b []byte) (Entry, error) {
	if len(b) < entryHeader {
		return Entry{}, fmt.Errorf("%w: entry of %d bytes", ErrCorrupt, len(b))
	}
	if b[0] < entryVersion || b[0] > entryVersionLevel {
		return Entry{}, fmt.Errorf("%w: entry format %d, this node reads %d: upgrade it", ErrCorrupt, b[0], entryVersionLevel)
	}
	if sum := crc32.Checksum(b[entryHeader:], castagnoli); sum != binary.LittleEndian.Uint32(b[1:]) {
		return Entry{}, fmt.Errorf("%w: entry checksum", ErrCorrupt)
	}

	d := wire.NewDecoder(b[entryHeader:])
	e := Entry{Kind: EntryKind(d.Byte()), Time: Time(d.Varint())}

	if b[0] == entryVersionLevel {
		e.Level = int(d.Uint32())
		if e.Level == 0 || (e.Kind != Commands && e.Kind != Sweep && e.Kind != TermStart) {
			d.Fail()
		}
	}

	n := d.Count(1)
	if e.Kind > StartRewind {
		return Entry{}, fmt.Errorf("%w: entry kind %d: upgrade this node", ErrCorrupt, e.Kind)
	}

	e.Frames = slices.Grow(e.Frames, min(n, MaxOps))
	for range n {
		f, rest, err := DecodeFrame(d.Rest())
		if err != nil {
			return Entry{}, err
		}
		d.Skip(rest)
		e.Frames = append(e.Frames, f)
	}

	if e.Kind.isChecksum() {
		e.MajorityHash = StateHash{Index: d.Uvarint(), Hash: d.Uint64()}
		if b[0] == entryVersionDiverged {
			e.DivergedReplicas = d.Uvarint()
		}
	}

	if e.Kind == Split {
		e.Split = decodeSplitSpec(&d)
	}
	if e.Kind == Skip {
		e.Skip = SkipSpec{LogPosition{Index: d.Uvarint(), Frame: d.Uint32(), Call: d.Uint32()}, d.Uvarint()}
	}
	if (b[0] == entryVersionDiverged) != (e.DivergedReplicas != 0) {
		return Entry{}, fmt.Errorf("%w: entry of kind %d in format %d", ErrCorrupt, e.Kind, b[0])
	}

	return e, d.Finish("entry")
}

// The first byte of an encoded frame says which fields follow.
const (
	frameAnonymous byte = 0
	frameOfClient  byte = 1
	frameOfKey     byte = 2 // a client's frame that also has Retention and Fingerprint
	frameOwned     byte = 4 // flag added to the kind of a client's frame that has an Owner
	frameFenced    byte = 8 // not a kind, but a prefix: a Fence follows, and then the frame
)

// Append appends the frame's encoding.
func (f *Frame) Append(dst []byte) []byte {
	if f.Fence != (Fence{}) {
		dst = append(dst, frameFenced)
		dst = append(dst, f.Fence.Request[:]...)
		dst = binary.AppendUvarint(dst, f.Fence.Token)
	}

	kind := frameOfClient
	switch {
	case f.Client == [16]byte{}:
		kind = frameAnonymous
	case f.Retention != 0 || f.Fingerprint != 0:
		kind = frameOfKey
	}

	if kind != frameAnonymous && f.Owner != 0 {
		dst = binary.LittleEndian.AppendUint64(append(dst, kind+frameOwned), f.Owner)
	} else {
		dst = append(dst, kind)
	}

	if kind != frameAnonymous {
		dst = append(dst, f.Client[:]...)
		dst = binary.AppendUvarint(dst, f.Seq)
		dst = binary.AppendUvarint(dst, f.AckUpTo)
	}

	if kind == frameOfKey {
		dst = binary.AppendUvarint(dst, uint64(f.Retention))
		dst = binary.LittleEndian.AppendUint64(dst, f.Fingerprint)
	}

	dst = binary.AppendVarint(dst, int64(f.Deadline))
	dst = binary.AppendUvarint(dst, uint64(len(f.Calls)))
	for _, c := range f.Calls {
		dst = append(dst, c.Type, c.Op)
		dst = binary.AppendUvarint(dst, uint64(len(c.Body)))
		dst = append(dst, c.Body...)
	}
	return dst
}

// DecodeFrame decodes the frame at the start of b and returns the rest of b. The bodies of the calls alias b. Errors
// wrap ErrCorrupt.
func DecodeFrame(b []byte) (Frame, []byte, error) {
	var f Frame
	d := wire.NewDecoder(b)

	kind := d.Byte()
	if kind == frameFenced {
		copy(f.Fence.Request[:], d.Bytes(16))
		if f.Fence.Token = d.Uvarint(); f.Fence.Token == 0 {
			d.Fail()
		}
		kind = d.Byte()
	}

	if kind > frameOwned {
		kind -= frameOwned
		if f.Owner = d.Uint64(); f.Owner == 0 {
			d.Fail()
		}
	}

	if kind > frameOfKey {
		d.Fail()
	}

	if kind != frameAnonymous {
		copy(f.Client[:], d.Bytes(16))
		f.Seq = d.Uvarint()
		f.AckUpTo = d.Uvarint()
		if f.Client == [16]byte{} || f.Seq == 0 || f.AckUpTo >= f.Seq {
			d.Fail()
		}
	}

	if kind == frameOfKey {
		retain := d.Uvarint()
		f.Fingerprint = d.Uint64()
		if retain > MaxRetention || (retain == 0 && f.Fingerprint == 0) {
			d.Fail()
		}
		f.Retention = Millis(retain)
	}

	f.Deadline = Time(d.Varint())

	n := d.CountUpTo(MaxOps, 3) // a call has at least a type, an operation and a length
	if n > 0 {
		f.Calls = make([]Call, n)
	}

	for i := range f.Calls {
		f.Calls[i] = Call{Type: d.Byte(), Op: d.Byte()}
		f.Calls[i].Body = d.Bytes(d.Count(1))
	}

	if d.Failed() {
		return Frame{}, nil, fmt.Errorf("%w: frame", ErrCorrupt)
	}
	return f, d.Rest(), nil
}

// Noop returns a call that does nothing and has the result Skipped. It is a placeholder for an operation that is executed
// elsewhere, so that the other operations of the frame keep their positions.
func Noop() Call { return Call{} }
