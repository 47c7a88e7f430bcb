// Package audit is the state machine of the audit log. It runs in the catalog's Raft group.
//
// The log has a partition, with its own size limit, for each combination of record kind and API area (such as flags). A full
// partition evicts the oldest records of the principal that uses the most space in it, so writes are never rejected, and a
// principal that floods the log loses its own records first.
package audit

import (
	"encoding/binary"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the number of the data type.
const TypeID = 8

// Numbers of the operations.
const (
	OpWrite        = 1
	OpSetRetention = 2
	OpList         = 64
	OpRetention    = 65
)

// The kinds of audit records.
const (
	Config = "config"
	Data   = "data"
	Read   = "read"
	Denial = "denial"
	// Eviction notes that a principal's records were evicted from a full partition. Only the state machine writes this kind.
	Eviction = "eviction"
)

// Started is the placeholder outcome of a change until its real outcome is stored.
const Started = "STARTED"

// Changing any of these needs a new feature level.
const (
	rejectedKind        = "refused" // the stored partition kind for changes that had no effect
	defaultDays         = 365
	dayMillis           = 24 * 3600 * 1000
	sweepIntervalMillis = 3600 * 1000
	maxDeletesPerStep   = 1000 // bounds the records that one write or sweep deletes from a partition
)

var (
	partitionMaxBytes = map[string]uint32{Config: 32 << 20, Data: 16 << 20, Read: 8 << 20, Denial: 1 << 20, Eviction: 1 << 20, rejectedKind: 1 << 20}
	rejectionReasons  = []string{"INVALID", "NOT_FOUND", "CONFLICT", "PERMISSION_DENIED", "UNAUTHENTICATED"}

	heads   = message.Table[pb.LogHead, *pb.LogHead]{Prefix: 'h'} // one row
	records = message.Table[pb.AuditRecord, *pb.AuditRecord]{Prefix: 'r'}
)

// recordKey returns a record's row key. The id is inverted so that the newest record sorts first.
func recordKey(id uint64) string { return string(binary.BigEndian.AppendUint64(nil, ^id)) }

// indexKey returns a record's key in its partition's index, which sorts oldest first.
func indexKey(p *pb.Partition, id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte("i"+p.Kind+"/"+p.Area+"\x00"), id)
}

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{ID: TypeID, Name: "audit", Quiet: true, Sweep: sweep, Load: load, RestoreHooks: &fsm.RestoreHooks{}, Ops: []fsm.Op{
		message.Command(OpWrite, "write", write),
		message.Command(OpSetRetention, "set_retention", setRetention),
		message.Scan(OpList, "list", list),
		message.Query(OpRetention, "retention", retention),
	}}
}

// readHead returns the head row, which holds the last id, the retention period and the totals of each partition.
func readHead(r message.Reader) (*pb.LogHead, error) {
	h, err := heads.Get(r, "")
	if h == nil {
		h = &pb.LogHead{Retention: &pb.Retention{Days: defaultDays}}
	}
	return h, err
}

func millis(t *timestamppb.Timestamp) int64 { return t.GetSeconds()*1000 + int64(t.GetNanos())/1e6 }

func expired(h *pb.LogHead, r *pb.AuditRecord, now fsm.Time) bool {
	return millis(r.At)+int64(h.Retention.Days)*dayMillis <= int64(now)
}

// partitionOf returns the partition that a record belongs to, and adds the partition to h if it does not exist yet.
func partitionOf(h *pb.LogHead, r *pb.AuditRecord) *pb.Partition {
	kind := r.Kind
	if (kind == Config || kind == Data) && len(r.Differences) == 0 && slices.Contains(rejectionReasons, r.Outcome) {
		kind = rejectedKind
	}

	for _, p := range h.Retention.Partitions {
		if p.Kind == kind && p.Area == r.Area {
			return p
		}
	}

	p := &pb.Partition{Kind: kind, Area: r.Area, MaxBytes: partitionMaxBytes[kind]}
	h.Retention.Partitions = append(h.Retention.Partitions, p)
	return p
}

func write(tx *fsm.Tx, req *pb.LogWrite) (*pb.LogWritten, error) {
	h, err := readHead(tx)
	if err != nil {
		return nil, err
	}

	const recoveryIDGap = 1_000_000_000 // skip ids after a recovery: readers may hold cursors from lost records
	h.LastId = max(h.LastId, tx.Recoveries()*recoveryIDGap)
	written := &pb.LogWritten{}
	for _, r := range req.Records {
		if r.Id == 0 {
			written.LastId = h.LastId + 1
		}
		if err := put(tx, h, r); err != nil {
			return nil, err
		}
	}

	if !h.SweepScheduled {
		h.SweepScheduled = true
		tx.ExpireAt([]byte{heads.Prefix}, tx.Now()+sweepIntervalMillis)
	}

	heads.PutNoCopy(tx, "", h)
	return written, nil
}

// put appends r if it has no id. Otherwise r replaces the STARTED record with that id, if there is one; a final outcome is never
// overwritten. put then evicts records while the partition is over its limit.
func put(tx *fsm.Tx, h *pb.LogHead, r *pb.AuditRecord) error {
	if r.Id == 0 {
		h.LastId++
		r.Id, r.At = h.LastId, &timestamppb.Timestamp{Seconds: int64(tx.Now() / 1000), Nanos: int32(tx.Now()%1000) * 1e6}
	} else {
		old, err := records.GetNoCopy(tx, recordKey(r.Id))
		if err != nil || old.GetOutcome() != Started {
			return err
		}

		r.At = old.At
		if err := remove(tx, partitionOf(h, old), old); err != nil {
			return err
		}
	}

	p := partitionOf(h, r)
	if err := insert(tx, p, r); err != nil {
		return err
	}

	limit := p.MaxBytes
	// Give STARTED records some headroom. If the change is rejected, its record moves to another partition, so it should not
	// have evicted any records here.
	if r.Outcome == Started {
		limit += limit / 4
	}

	for n := 0; n < maxDeletesPerStep && p.Bytes > limit; n++ {
		if err := evict(tx, h, p); err != nil {
			return err
		}
	}
	return nil
}

func insert(tx *fsm.Tx, p *pb.Partition, r *pb.AuditRecord) error {
	p.Records, p.Bytes, p.FirstId = p.Records+1, p.Bytes+uint32(r.SizeVT()), min(p.FirstId, r.Id)
	records.PutNoCopy(tx, recordKey(r.Id), r)
	tx.Set(indexKey(p, r.Id), []byte{0})
	return addToShare(tx, p, r)
}

func remove(tx *fsm.Tx, p *pb.Partition, r *pb.AuditRecord) error {
	p.Records, p.Bytes = p.Records-1, p.Bytes-uint32(r.SizeVT())
	records.Delete(tx, recordKey(r.Id))
	tx.Delete(indexKey(p, r.Id))
	return removeFromShare(tx, p, r)
}

// trim deletes expired records of a partition, and returns their number.
func trim(tx *fsm.Tx, h *pb.LogHead, p *pb.Partition) (n int, _ error) {
	for ; n < maxDeletesPerStep && p.Records > 0; n++ {
		r, err := firstIndexedRecord(tx, indexKey(p, p.FirstId), indexKey(p, ^uint64(0)))
		if err != nil || r == nil {
			return n, err
		}

		if p.FirstId = r.Id; !expired(h, r, tx.Now()) {
			break
		}
		if err := remove(tx, p, r); err != nil {
			return n, err
		}
	}
	return n, nil
}

// firstIndexedRecord returns the record that the first index key in [lower, upper) refers to, or nil if the range is empty. Each index key
// ends with a record id.
func firstIndexedRecord(tx *fsm.Tx, lower, upper []byte) (*pb.AuditRecord, error) {
	key, err := firstKey(tx, lower, upper)
	if key == nil {
		return nil, err
	}
	return records.GetNoCopy(tx, recordKey(binary.BigEndian.Uint64(key[len(key)-8:])))
}

func firstKey(tx *fsm.Tx, lower, upper []byte) ([]byte, error) {
	it, err := tx.Iter(lower, upper)
	if err != nil {
		return nil, err
	}
	defer it.Close()

	if !it.Next() {
		return nil, it.Err()
	}
	return slices.Clone(it.Key()), nil
}

func sweep(tx *fsm.Tx, key []byte) error {
	h, err := readHead(tx)
	if err != nil {
		return err
	}

	next := tx.Now() + sweepIntervalMillis
	h.SweepScheduled = false
	for _, p := range h.Retention.Partitions {
		n, err := trim(tx, h, p)
		if err != nil {
			return err
		}
		if n == maxDeletesPerStep {
			next = tx.Now() + 1000
		}
		h.SweepScheduled = h.SweepScheduled || p.Records > 0
	}

	if h.SweepScheduled {
		tx.ExpireAt(key, next)
	}

	heads.PutNoCopy(tx, "", h)
	return nil
}

func setRetention(tx *fsm.Tx, req *pb.SetRetentionRequest) (*pb.Retention, error) {
	h, err := readHead(tx)
	if err != nil {
		return nil, err
	}

	h.Retention.Days = req.Days
	heads.PutNoCopy(tx, "", h)
	return h.Retention, nil
}

func retention(v *fsm.View, _ *pb.GetRetentionRequest) (*pb.Retention, error) {
	h, err := readHead(v)
	return h.Retention, err
}

// list returns a page of records. req.Subject must already be pseudonymized.
func list(v *fsm.View, req *pb.ListRecordsRequest) (*pb.ListRecordsResponse, error) {
	const maxExamined, maxPageBytes = 20_000, 1 << 20
	h, err := readHead(v)
	if err != nil {
		return nil, err
	}

	before := h.LastId + 1
	if req.PageToken != "" {
		if before, err = strconv.ParseUint(req.PageToken, 10, 64); err != nil {
			return nil, fsm.Errorf(fsm.Invalid, "page_token is not a next_page_token of an earlier response")
		}
	}

	page := &pb.ListRecordsResponse{}
	examined := 0
	size := 0
	return page, records.Each(v, recordKey(before), func(_ string, r *pb.AuditRecord) bool {
		if r.Id <= req.AfterId || expired(h, r, v.Now()) || millis(r.At) < millis(req.RecordedAfter) {
			return false
		}

		if examined++; examined > maxExamined || size > maxPageBytes || len(page.Records) == int(req.PageSize) {
			page.NextPageToken = strconv.FormatUint(r.Id+1, 10)
			return false
		}

		if matches(req, r) {
			page.Records, size = append(page.Records, r), size+r.SizeVT()
		}
		return true
	})
}

func matches(req *pb.ListRecordsRequest, r *pb.AuditRecord) bool {
	matchesFilter := func(want, got string) bool { return want == "" || want == got }
	targetContains := func(part string) bool {
		return strings.Contains(r.Target, part) ||
			slices.ContainsFunc(r.Differences, func(d *pb.AuditDifference) bool { return strings.Contains(d.Target, part) })
	}

	return matchesFilter(req.Kind, r.Kind) && matchesFilter(req.Area, r.Area) && matchesFilter(req.Operation, r.Operation) && matchesFilter(req.Outcome, r.Outcome) &&
		(matchesFilter(req.Who, r.Principal) || req.Who == r.Person) && (req.RecordedBefore == nil || millis(r.At) < millis(req.RecordedBefore)) &&
		targetContains(req.Target) && (targetContains(req.Subject) || strings.Contains(r.Request, req.Subject))
}
