// Package workflows uses the outbox to coordinate sets of tasks that live in different hash slots.
//
// A workflow starts in two phases. First it creates all its tasks in a held state, in which they cannot run, and collects their ids.
// Then it starts each task, passing the list of the task's children. As a result, no task runs before all tasks exist, and no message
// about a finished parent arrives before the child task exists, regardless of the order in which slots receive their messages or how
// soon they delete finished tasks.
package workflows

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Numbers of the operations. They never change.
const (
	OpSubmit = 35
	OpCancel = 36
	OpGet    = 84
	OpList   = 102
)

// ListLevel is the feature level of OpList.
const ListLevel = 12

// Prefix is the first byte of the keys that Sweep expects.
const Prefix = 0xE8

// retentionMs is how long a workflow is kept after its last task has finished, in milliseconds.
const retentionMs = 7 * 24 * 3600 * 1000

var table = message.Table[pb.Workflow, *pb.Workflow]{Prefix: Prefix, ExpiresAt: func(w *pb.Workflow) fsm.Time { return fsm.Time(w.ExpiresAt) }}

func key(slot uint16, id string) string { return string(binary.BigEndian.AppendUint16(nil, slot)) + id }

func keyOf(ref *pb.WorkflowRef) string { return key(uint16(ref.Slot), ref.Id) }

// Ops returns the operations on workflows.
func Ops() []fsm.Op {
	return []fsm.Op{
		message.Command(OpSubmit, "submit_workflow", submit).Bulk(),
		message.Command(OpCancel, "cancel_workflow", cancel).Essential(),
		message.Query(OpGet, "get_workflow", func(v *fsm.View, q *pb.WorkflowRef) (*pb.Workflow, error) { return get(v, q) }),
		message.Scan(OpList, "list_workflows", list).WholeShard().Since(ListLevel),
	}
}

// Sweep deletes a workflow whose retention has ended.
func Sweep(tx *fsm.Tx, key []byte) error { return table.Sweep(tx, key) }

// Rewind adjusts a workflow's timestamps after shard time is set back; see fsm.Type.Rewind. It ignores the rows of other packages.
func Rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return table.Rewind(tx, key, func(w *pb.Workflow) {
		fsm.RewindTimes(r.Past, &w.CreatedAt)
		fsm.RewindTimes(r.Deadline, &w.ExpiresAt)
	})
}

func get(r message.Reader, req *pb.WorkflowRef) (*pb.Workflow, error) {
	w, err := table.Get(r, keyOf(req))
	if err == nil && w == nil {
		err = fsm.Errorf(fsm.NotFound, "no workflow %s", req.Id)
	}
	return w, err
}

func send(tx *fsm.Tx, w *pb.Workflow, to *pb.Member, m *pb.Message) error {
	return outbox.Send(tx, uint16(w.Ref.Slot), uint16(to.Slot), m)
}

func submit(tx *fsm.Tx, w *pb.Workflow) (*pb.Submitted, error) {
	switch old, err := table.Get(tx, keyOf(w.Ref)); {
	case err != nil:
		return nil, err
	case old != nil && bytes.Equal(old.Hash, w.Hash):
		return &pb.Submitted{Existed: true}, nil
	case old != nil:
		return nil, fsm.Errorf(fsm.Conflict, "workflow %s exists with other tasks: choose another workflow_id", w.Ref.Id)
	}

	for _, m := range w.Members {
		if err := outbox.CheckCapacity(tx, uint16(w.Ref.Slot), uint16(m.Slot)); err != nil {
			return nil, err
		}
	}

	w.CreatedAt = int64(tx.Now())
	table.PutNoCopy(tx, keyOf(w.Ref), w)
	return &pb.Submitted{}, create(tx, w, 0)
}

// create asks the target slots to create the tasks of one stage. A stage is created once all tasks of the lower stages exist.
func create(tx *fsm.Tx, w *pb.Workflow, stage uint32) error {
	for i, m := range w.Members {
		if m.Stage != stage {
			continue
		}

		t := m.Task
		m.Task = nil
		t.Queue = m.Queue
		t.Origin = &pb.Origin{WorkflowId: w.Ref.Id, Name: m.Name}
		t.Dependencies.Held = true

		for _, p := range m.Parents {
			parent := p.Outside
			if parent == nil {
				parent = &pb.Parent{Name: w.Members[p.Member].Name}
			}
			t.Dependencies.Parents = append(t.Dependencies.Parents, parent)
		}

		if err := send(tx, w, m, &pb.Message{Kind: &pb.Message_Create{Create: &pb.CreateMember{Index: uint32(i), Task: t}}}); err != nil {
			return err
		}
	}

	return nil
}

// RecordTaskID records the id of a task. After the last task of a stage, it begins the next stage or starts the workflow.
func RecordTaskID(tx *fsm.Tx, slot uint16, c *pb.MemberCreated) error {
	w, err := table.GetNoCopy(tx, key(slot, c.Workflow))
	if err != nil || w == nil {
		return err
	}
	if tx.Recoveries() > 0 && (int(c.Index) >= len(w.Members) || w.Members[c.Index].Id != 0 || w.Members[c.Index].Task != nil) {
		return nil // the task was created twice, or the recovery lost the log entry that requested it
	}

	w.Members[c.Index].Id = c.Id
	table.PutNoCopy(tx, keyOf(w.Ref), w)

	stage := w.Members[c.Index].Stage
	switch {
	case slices.ContainsFunc(w.Members, func(m *pb.Member) bool { return m.Id == 0 && m.Stage == stage }):
		return nil
	case slices.ContainsFunc(w.Members, func(m *pb.Member) bool { return m.Id == 0 }):
		return create(tx, w, stage+1)
	case w.Cancelled:
		if err := cancelMembers(tx, w); err != nil {
			return err
		}
	}

	return start(tx, w)
}

// start sends each task of a workflow the ids of its parents and the list of its subscribers, which allows the task to run.
func start(tx *fsm.Tx, w *pb.Workflow) error {
	w.Started = true
	starts := make([]*pb.StartMember, len(w.Members))
	for i, m := range w.Members {
		starts[i] = &pb.StartMember{Id: m.Id, Subscribers: []*pb.Subscriber{{Workflow: w.Ref.Id, Index: uint32(i)}}}
		for j, p := range m.Parents {
			id := p.Outside.GetId()
			if p.Outside == nil {
				parent := starts[p.Member]
				id, parent.Subscribers = parent.Id, append(parent.Subscribers, &pb.Subscriber{Task: m.Id, Index: uint32(j)})
			}
			starts[i].Parents = append(starts[i].Parents, id)
		}
	}

	for i, m := range w.Members {
		if err := send(tx, w, m, &pb.Message{Kind: &pb.Message_Start{Start: starts[i]}}); err != nil {
			return err
		}
	}
	return nil
}

// RecordTaskState records the new state of one of a workflow's tasks. Once all tasks have finished, the workflow's retention period begins.
func RecordTaskState(tx *fsm.Tx, slot uint16, n *pb.Notice) error {
	k := key(slot, n.To.Workflow)
	w, err := table.GetNoCopy(tx, k)
	if err != nil || int(n.To.Index) >= len(w.GetMembers()) || w.Members[n.To.Index].Id != n.Parent.Id {
		return err // the task's workflow has expired, and another one may have its id
	}

	w.Members[n.To.Index].State = n.Parent.State
	w.ExpiresAt = 0
	if !slices.ContainsFunc(w.Members, func(m *pb.Member) bool { return m.State == pb.State_NONE }) {
		w.ExpiresAt = int64(tx.Now()) + retentionMs
		tx.ExpireAt(append([]byte{Prefix}, k...), fsm.Time(w.ExpiresAt))
	}

	table.PutNoCopy(tx, k, w)
	return nil
}

func cancel(tx *fsm.Tx, req *pb.WorkflowRef) (*pb.Empty, error) {
	w, err := get(tx, req)
	if err != nil {
		return nil, err
	}

	if !w.Started || tx.Level() >= fsm.RulesLevel {
		w.Cancelled = true
		table.PutNoCopy(tx, keyOf(req), w)
	}

	if !w.Started {
		return &pb.Empty{}, nil
	}
	return &pb.Empty{}, cancelMembers(tx, w)
}

// cancelMembers cancels a workflow's tasks in reverse order, so that cancelling one task does not move a later one to the head of its
// task group, where it could start.
func cancelMembers(tx *fsm.Tx, w *pb.Workflow) error {
	for _, m := range slices.Backward(w.Members) {
		if m.State == pb.State_COMPLETED { // any other finished task may have been retried just now
			continue
		}
		if err := send(tx, w, m, &pb.Message{Kind: &pb.Message_Cancel{Cancel: m.Id}}); err != nil {
			return err
		}
	}
	return nil
}

// Load stores a workflow restored from a backup.
func Load(tx *fsm.Tx, key, value []byte) error { return table.Load(tx, key, value) }
