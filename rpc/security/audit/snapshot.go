package audit

import (
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// snapshot reads the current state of a call's target. It returns nil if the target does not exist, or if the operation declares no
// getter (the RPC that reads the target).
func (s *service) snapshot(ctx context.Context, c *serve.Call) (proto.Message, error) {
	if nameOf(c.Info) == "cluster.Configure" { // its getter would wait for all shards
		t := s.Node.Topology()
		return &corepb.ClusterSettings{Replicas: uint32(t.Cluster.Replicas), RepairAfter: serve.Seconds(t.Cluster.RepairAfter)}, nil
	}

	g := c.AuditGetter
	if g.Method == "" {
		return nil, nil
	}

	request, _, err := s.Table.NewRequest(g.Method)
	if err != nil {
		return nil, err
	}

	req := request.ProtoReflect()
	forEachTargetField(req, c.Request.ProtoReflect(), req.Set)
	ctx, cancel := context.WithTimeout(ctx, bestEffortTimeout)
	defer cancel()

	for {
		response, err := s.Table.CallAs(ctx, access.Unrestricted(access.NodeName), g.Method, request)
		if k := serve.KindOf(err); k == serve.NotFound || k == serve.Invalid {
			return nil, nil
		}
		if err != nil || g.List == "" {
			return response, err
		}

		page := response.ProtoReflect()
		found := findTarget(page.Get(fieldOf(page, g.List)).List(), c.Request.ProtoReflect())
		next := textOf(page, "next_page_token")
		if found != nil || next == "" {
			return found, nil
		}
		req.Set(fieldOf(req, "page_token"), protoreflect.ValueOfString(next))
	}
}

func fieldOf(m protoreflect.Message, name protoreflect.Name) protoreflect.FieldDescriptor {
	return m.Descriptor().Fields().ByName(name)
}

func textOf(m protoreflect.Message, name protoreflect.Name) string {
	if f := fieldOf(m, name); f != nil && m.Has(f) {
		return m.Get(f).String()
	}
	return ""
}

// forEachTargetField calls f for each field of m that matches a target field of request, passing the request's value.
func forEachTargetField(m, request protoreflect.Message, f func(protoreflect.FieldDescriptor, protoreflect.Value)) {
	for _, targetField := range targetFields(request) {
		if field := fieldOf(m, targetField.Name()); field != nil && field.Kind() == targetField.Kind() {
			f(field, request.Get(targetField))
		}
	}
}

// findTarget returns the element of list that request refers to, or nil.
func findTarget(list protoreflect.List, request protoreflect.Message) proto.Message {
	for i := range list.Len() {
		m := list.Get(i).Message()
		same := true
		forEachTargetField(m, request, func(f protoreflect.FieldDescriptor, v protoreflect.Value) { same = same && m.Get(f).Equal(v) })
		if same {
			return m.Interface()
		}
	}
	return nil
}

// compare adds the diff between the target's state before and after a successful call to the call's audit record.
func (s *service) compare(ctx context.Context, c *serve.Call, in *pendingChange, after proto.Message) {
	if in.before == nil || proto.MessageName(after) != proto.MessageName(in.before) {
		var err error
		if after, err = s.snapshot(ctx, c); err != nil {
			in.record.Incomplete = true
			return
		}
	}

	s.addDifferences(in.record, change.Edit{Name: in.record.Target, Before: settingsOf(in.before), After: settingsOf(after), Message: cmp.Or(in.before, after)})
}

// settingsOf returns a snapshot as JSON without its statistics, which change independently of the call.
func settingsOf(snapshot proto.Message) string {
	if snapshot == nil {
		return ""
	}

	m := proto.Clone(snapshot).ProtoReflect()
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if f := fields.Get(i); auditMarkOf(f) == options.AuditMark_STATISTIC {
			m.Clear(f)
		}
	}
	return change.JSON(m.Interface())
}
