// Package audit records who changed or read what. It implements the node's serve.Hook and the service that lists audit records.
//
// A configuration change is recorded synchronously: a STARTED record is written before the change, and replaced with the outcome
// and a diff afterwards. Data changes, reads and denials are buffered and rate-limited, so they do not wait for the catalog.
// Secrets and personal data are redacted before a record is stored.
package audit

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	state "github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type declares the service. approvals.Type must be registered as well.
var Type = serve.Type{
	Area:     access.Audit,
	Catalog:  state.Type(),
	Services: []protoreflect.FullName{"holdfast.audit.v1.Audit"},
	Open:     open,
}

// Bounds of the retention period. The minimum keeps an administrator from erasing recent records.
const minDays, maxDays = 7, 3650

type service struct {
	serve.Env
	buffer *buffer
}

func open(env serve.Env) (*serve.Service, error) {
	s := &service{Env: env, buffer: startBuffer(env)}
	return &serve.Service{
		Ops: []serve.Op{
			serve.Handled("ListRecords", 0, serve.Read, serve.DataRead, s.list),
			serve.Handled("GetRetention", 0, serve.Read, serve.Traffic, s.retention),
			serve.Handled("SetRetention", 0, serve.Admin, serve.ConfigChange, s.setRetention).WithAuditDiff(pb.Audit_GetRetention_FullMethodName),
		},
		Hook:           s,
		BeforeShutdown: func(ctx context.Context) { s.buffer.flush(ctx, true) },
	}, nil
}

func (s *service) list(ctx context.Context, req *pb.ListRecordsRequest) (*pb.ListRecordsResponse, error) {
	size, err := serve.PageSize(req.PageSize)
	if err := cmp.Or(err, serve.CheckText("target", req.Target)); err != nil {
		return nil, err
	}
	if !slices.Contains([]string{"", state.Config, state.Data, state.Read, state.Denial, state.Eviction}, req.Kind) {
		return nil, serve.Invalidf("kind %.40q: use config, data, read, denial or eviction", req.Kind)
	}
	if _, err := s.Types.ParseGrant("read:" + cmp.Or(req.Area, "*")); err != nil {
		return nil, serve.Invalidf("%.200v", err)
	}

	req = proto.CloneOf(req)
	req.PageSize, req.Subject = uint32(size), s.redactor().pseudonym(req.Subject)
	s.buffer.flush(ctx, false)
	return serve.ExecuteInCatalog[pb.ListRecordsResponse](ctx, s.Node, state.TypeID, state.OpList, req)
}

func (s *service) retention(ctx context.Context, req *pb.GetRetentionRequest) (*pb.Retention, error) {
	return serve.ExecuteInCatalog[pb.Retention](ctx, s.Node, state.TypeID, state.OpRetention, req)
}

func (s *service) setRetention(ctx context.Context, req *pb.SetRetentionRequest) (*pb.Retention, error) {
	if req.Days < minDays || req.Days > maxDays {
		return nil, serve.Invalidf("days must be %d to %d", minDays, maxDays)
	}
	return serve.ExecuteInCatalog[pb.Retention](ctx, s.Node, state.TypeID, state.OpSetRetention, req)
}

// write stores audit records in the catalog and returns the id of the last one that was new.
func write(ctx context.Context, n serve.Node, records ...*pb.AuditRecord) (uint64, error) {
	// Every attempt of a request is recorded, even one that another attempt has taken over from.
	resp, err := serve.ExecuteInCatalog[pb.LogWritten](serve.Detach(ctx), n, state.TypeID, state.OpWrite, &pb.LogWrite{Records: records})
	return resp.GetLastId(), err
}
