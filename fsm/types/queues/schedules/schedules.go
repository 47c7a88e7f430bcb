// Package schedules stores recurring tasks. It does not evaluate cron expressions: the shard's leader computes the occurrences,
// and a compare-and-set on the next run time ensures that each occurrence enqueues one task.
package schedules

import (
	"encoding/binary"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Numbers of the operations. They never change.
const (
	OpPut    = 40
	OpDelete = 41
	OpPause  = 42
	OpResume = 43
	OpFire   = 44
	OpGet    = 86
	OpKeys   = 87
)

// EventPrefix is the prefix of the event that announces a changed or deleted schedule. The schedule's key follows it.
const EventPrefix = "\x00s"

const pageSize = 5000

var table = message.Table[pb.Schedule, *pb.Schedule]{Prefix: 0xE4}

func key(slot uint32, name string) string {
	return string(binary.BigEndian.AppendUint16(nil, uint16(slot))) + name
}

// RefOf returns a reference to the schedule identified by a key from an event or from OpKeys.
func RefOf(key string) *pb.ScheduleRef {
	return &pb.ScheduleRef{Slot: uint32(binary.BigEndian.Uint16([]byte(key))), Name: key[2:]}
}

// Ops returns the operations on schedules.
func Ops() []fsm.Op {
	return []fsm.Op{
		message.Command(OpPut, "put_schedule", put),
		message.Command(OpDelete, "delete_schedule", remove).Essential(),
		message.Command(OpPause, "pause_schedule", pause).Essential(),
		message.Command(OpResume, "resume_schedule", resume),
		message.Command(OpFire, "fire_schedule", fire).Bulk(),
		message.Query(OpGet, "get_schedule", func(v *fsm.View, q *pb.ScheduleRef) (*pb.Schedule, error) { return get(v, q) }),
		message.Scan(OpKeys, "schedule_keys", keys).WholeShard(),
	}
}

func get(r message.Reader, req *pb.ScheduleRef) (*pb.Schedule, error) {
	s, err := table.Get(r, key(req.Slot, req.Name))
	if err == nil && s == nil {
		err = fsm.Errorf(fsm.NotFound, "no schedule %s", req.Name)
	}
	return s, err
}

func store(tx *fsm.Tx, s *pb.Schedule) *pb.Schedule {
	k := key(s.Slot, s.Name)
	table.PutNoCopy(tx, k, s)
	tx.Emit([]byte(EventPrefix + k))
	return s
}

func put(tx *fsm.Tx, s *pb.Schedule) (*pb.Schedule, error) {
	old, err := table.GetNoCopy(tx, key(s.Slot, s.Name))
	if err != nil {
		return nil, err
	}
	if s.KeepQueue && old != nil && old.Task.GetQueue() != s.Task.GetQueue() {
		return nil, fsm.Errorf(fsm.Conflict, "schedule %s exists for another queue: names are shared by all services, so choose another one, or delete that schedule", s.Name)
	}

	s.KeepQueue, s.Skipped, s.LastSkipped = false, old.GetSkipped(), old.GetLastSkipped()
	s.Paused, s.Restored, s.Last, s.Updated = old.GetPaused(), old.GetRestored(), old.GetLast(), int64(tx.Now())
	if old != nil && (old.Paused || (old.Cron == s.Cron && old.Zone == s.Zone)) {
		s.Next = old.Next
		s.Rewound = old.Rewound
	}

	s.First, s.GapFrom, s.GapUntil = old.GetFirst(), old.GetGapFrom(), old.GetGapUntil()
	return store(tx, s), nil
}

func remove(tx *fsm.Tx, req *pb.ScheduleRef) (*pb.ScheduleRef, error) {
	if _, err := get(tx, req); err != nil {
		return nil, err
	}

	k := key(req.Slot, req.Name)
	table.Delete(tx, k)
	tx.Emit([]byte(EventPrefix + k))
	return req, nil
}

func pause(tx *fsm.Tx, req *pb.ScheduleRef) (*pb.Schedule, error) {
	s, err := get(tx, req)
	if err != nil || (s.Paused && !s.Restored) {
		return s, err
	}
	s.Paused, s.Restored, s.Next, s.Updated = true, false, 0, int64(tx.Now())
	return store(tx, s), nil
}

func resume(tx *fsm.Tx, req *pb.MoveSchedule) (*pb.Schedule, error) {
	s, err := get(tx, req.Schedule)
	if err != nil || !s.Paused {
		return s, err
	}

	if err := checkUnchanged(s, req); err != nil {
		return nil, err
	}

	s.Paused, s.Restored, s.Rewound, s.Next, s.Updated = false, false, false, req.Next, int64(tx.Now())
	return store(tx, s), nil
}

// checkUnchanged is the comparison of the compare-and-set. It returns Conflict if the schedule has changed since req was computed.
func checkUnchanged(s *pb.Schedule, req *pb.MoveSchedule) error {
	if s.Cron != req.Cron || s.Zone != req.Zone || s.Next != req.From {
		return fsm.Errorf(fsm.Conflict, "schedule %s was changed meanwhile: try again", s.Name)
	}
	return nil
}

// fire enqueues a task for each due occurrence in req, and advances the schedule's next run time.
func fire(tx *fsm.Tx, req *pb.MoveSchedule) (*pb.ScheduleRef, error) {
	s, err := get(tx, req.Schedule)
	if err != nil {
		return nil, err
	}

	if err := checkUnchanged(s, req); err != nil {
		return nil, err
	}
	if n := len(req.Times); n > 0 && req.Times[n-1] > int64(tx.Now()) {
		return nil, fsm.Errorf(fsm.Conflict, "schedule %s is not due yet", s.Name)
	}
	if err := outbox.CheckCapacity(tx, uint16(s.Slot), uint16(s.QueueSlot)); err != nil {
		return nil, err
	}
	if tx.Level() >= fsm.HealthLevel && !s.Rewound {
		recordGap(s, req)
	}

	for _, at := range req.Times {
		switch {
		case at > s.Last:
			if s.Last == 0 && tx.Level() >= fsm.HealthLevel {
				s.First = at
			}
			s.Last = at
		case at >= s.GapFrom && at < s.GapUntil:
			s.GapFrom = at + 1
		default: // this occurrence may have fired already: a node with a slow clock computed Next, or shard time was set back
			continue
		}

		m := proto.CloneOf(s.Task)
		m.Origin = &pb.Origin{Schedule: s.Name, OccurrenceAt: at}
		if err := outbox.Send(tx, uint16(s.Slot), uint16(s.QueueSlot), &pb.Message{Kind: &pb.Message_Enqueue{Enqueue: m}}); err != nil {
			return nil, err
		}
	}

	s.Next = req.Next
	s.Rewound = false
	s.Skipped += uint64(req.Missed)
	s.LastSkipped = max(s.LastSkipped, req.LastMissed)
	store(tx, s)
	return req.Schedule, nil
}

// RecordSkippedRun records that the target queue of a schedule skipped one of the schedule's runs.
func RecordSkippedRun(tx *fsm.Tx, slot uint16, run *pb.Origin) error {
	k := key(uint32(slot), run.Schedule)
	s, err := table.GetNoCopy(tx, k)
	if s != nil {
		s.Skipped++
		s.LastSkipped = max(s.LastSkipped, run.OccurrenceAt)
		table.PutNoCopy(tx, k, s)
	}
	return err
}

// recordGap records the time range whose occurrences req skips, so that they can still fire if shard time is set back into that range.
// Because a forward jump in shard time may have caused the gap, it is kept until real time has certainly passed it.
func recordGap(s *pb.Schedule, req *pb.MoveSchedule) {
	until := req.Next
	if len(req.Times) > 0 {
		until = req.Times[0]
	}

	switch {
	case req.From <= s.Last || until <= req.From:
	case req.From == s.GapUntil:
		s.GapUntil = until
	case until-s.GapUntil >= s.GapUntil-s.GapFrom:
		s.GapFrom = s.Last + 1
		s.GapUntil = until
	}
}

// Rewind makes a schedule that ran ahead while shard time was wrong continue from the corrected time; see fsm.Type.Rewind. It
// ignores the rows of other packages.
func Rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return table.Rewind(tx, key, func(s *pb.Schedule) {
		if now := int64(r.To); s.Next > now && max(s.Last, s.Updated, s.GapUntil) > now {
			s.Next = now
			s.Rewound = true
			tx.Emit(append([]byte(EventPrefix), key[1:]...))
		}

		if now := int64(r.To); s.First > now { // all of the schedule's runs happened while shard time was wrong
			s.First, s.GapFrom, s.GapUntil = now, now, s.First
		}

		fsm.RewindTimes(r.Past, &s.Updated, &s.LastSkipped)
	})
}

func keys(v *fsm.View, req *pb.KeyPage) (*pb.KeyPage, error) {
	page := &pb.KeyPage{}
	err := table.Each(v, string(req.After), func(k string, _ *pb.Schedule) bool {
		if page.Keys = append(page.Keys, []byte(k)); len(page.Keys) == pageSize {
			page.After = []byte(k)
		}
		return page.After == nil
	})
	return page, err
}

// Load stores a schedule restored from a backup, and pauses it. It returns message.ErrUnknownKey for rows of other packages.
func Load(tx *fsm.Tx, key, value []byte) error {
	if key[0] != table.Prefix {
		return message.ErrUnknownKey
	}

	s, err := table.Decode(value)
	if err != nil {
		return err
	}

	if !s.Paused {
		s.Paused = true
		s.Restored = true
		s.Next = 0
	}

	table.PutNoCopy(tx, string(key[1:]), s)
	return nil
}
