package queues

import (
	"cmp"
	"crypto/sha256"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const maxMembers = 1000

// graph sorts the tasks of a workflow topologically, so that each task follows the tasks that it waits for.
type graph struct {
	vertices map[string]*vertex
	path     []string // names of the vertices that are being visited
	sorted   []*state.Member
	// staged is set if any task belongs to a FIFO group. The tasks are then created in stages, each one after all the tasks that it waits
	// for. Without stages, two workflows could enqueue into two groups in opposite orders and deadlock.
	staged bool
}

type vertex struct {
	*state.Member
	dependsOn       []string
	previousInGroup *vertex // the previous task of its group
	index           int     // in graph.sorted, or -1
}

// newWorkflow validates a request and converts it to a workflow whose members (its tasks) are in topological order.
func newWorkflow(req *pb.SubmitRequest, now time.Time) (*state.Workflow, error) {
	if n := len(req.Tasks); n == 0 || n > maxMembers {
		return nil, serve.Invalidf("the workflow has %d tasks: it needs 1 to %d", n, maxMembers)
	}
	if n := proto.Size(req); n > sizes.MaxTasks {
		return nil, serve.Invalidf("the workflow has %d bytes, the maximum is %d", n, sizes.MaxTasks)
	}

	g := &graph{vertices: make(map[string]*vertex)}
	last := make(map[[2]string]*vertex) // by queue and group
	for i, t := range req.Tasks {
		m, err := newMember(t, now)
		if err != nil {
			return nil, serve.Invalidf("tasks[%d]: %v", i, err)
		}
		if g.vertices[m.Name] != nil {
			return nil, serve.Invalidf("two tasks have the name %q", m.Name)
		}

		m.Position = uint32(i)
		group := [2]string{t.Queue, t.Group}
		g.vertices[m.Name] = &vertex{Member: m, dependsOn: t.DependsOn, previousInGroup: last[group], index: -1}
		if t.Group != "" {
			last[group], g.staged = g.vertices[m.Name], true
		}
	}

	for _, t := range req.Tasks {
		if err := g.visit(g.vertices[t.Name]); err != nil {
			return nil, err
		}
	}

	hash, err := hashTasks(req.Tasks)
	return &state.Workflow{Ref: workflowRef(req.WorkflowId), Hash: hash, Members: g.sorted}, err
}

func newMember(t *pb.NewTask, now time.Time) (*state.Member, error) {
	if err := cmp.Or(CheckName("name", t.GetName()), CheckName("queue", t.GetQueue())); err != nil {
		return nil, err
	}
	if t.Replace {
		return nil, serve.Invalidf("a task of a workflow cannot have replace")
	}

	alone := proto.CloneOf(t)
	alone.Name = ""
	alone.DependsOn = nil
	n, err := newTask(alone, now)
	if err != nil {
		return nil, err
	}

	var c checker
	n.Queue, n.Dependencies = "", c.policies(t)
	return &state.Member{Name: t.Name, Queue: t.Queue, Slot: uint32(routing.Slot(t.Queue)), Task: n}, c.Err
}

// visit appends v to the sorted tasks, after those that it waits for.
func (g *graph) visit(v *vertex) error {
	if v.index >= 0 {
		return nil
	}

	if i := slices.Index(g.path, v.Name); i >= 0 {
		return serve.Invalidf("tasks would wait for each other in a cycle, by depends_on or by the order of a group: %.500s -> %s",
			strings.Join(g.path[i:], " -> "), v.Name)
	}

	g.path = append(g.path, v.Name)
	if v.previousInGroup != nil {
		if err := g.orderAfter(v, v.previousInGroup); err != nil {
			return err
		}
	}

	for _, name := range distinct(v.dependsOn) {
		if parent := g.vertices[name]; parent != nil {
			if err := g.orderAfter(v, parent); err != nil {
				return err
			}
			v.Parents = append(v.Parents, &state.MemberParent{Member: uint32(parent.index)})
		} else if id, ok := pb.ParseID(name); ok {
			v.Parents = append(v.Parents, &state.MemberParent{Outside: &state.Parent{Id: uint64(id)}})
		} else {
			return serve.Invalidf("task %q depends on %.200q, which is neither a name in the workflow nor a task id", v.Name, name)
		}
	}

	g.path = g.path[:len(g.path)-1]
	v.index, g.sorted = len(g.sorted), append(g.sorted, v.Member)
	return nil
}

// orderAfter visits predecessor, and puts v in the same or a later stage. A later stage is only needed if the two tasks are in different
// hash slots, because the outbox delivers the messages for one slot in order.
func (g *graph) orderAfter(v, predecessor *vertex) error {
	err := g.visit(predecessor)
	v.Stage = max(v.Stage, predecessor.Stage)
	if g.staged && v.Slot != predecessor.Slot {
		v.Stage = max(v.Stage, predecessor.Stage+1)
	}
	return err
}

// hashTasks hashes the tasks of a workflow. It ignores their order and trace contexts, which may differ when a client retries.
func hashTasks(tasks []*pb.NewTask) ([]byte, error) {
	h := sha256.New()
	encoding := protodelim.MarshalOptions{MarshalOptions: proto.MarshalOptions{Deterministic: true}}
	for _, t := range slices.SortedFunc(slices.Values(tasks), func(a, b *pb.NewTask) int { return cmp.Compare(a.Name, b.Name) }) {
		t = proto.CloneOf(t)
		t.TraceContext = nil
		if _, err := encoding.MarshalTo(h, t); err != nil {
			return nil, err
		}
	}
	return h.Sum(nil), nil
}
