// Package audit reads the audit log, which records changes, sensitive reads and denied requests. Get a [Service] from
// client.Client.Audit.
//
//	for record, err := range c.Audit().List(ctx, &auditpb.ListRecordsRequest{Area: "flags"}) { … }
//
// Records contain no secrets, and have pseudonyms in place of user ids. [auditpb.AuditRecord] describes their fields.
package audit

import (
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Service reads the audit log and sets its retention. It is safe for concurrent use.
type Service struct{ api auditpb.AuditClient }

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Audit instead.
func New(cc grpc.ClientConnInterface) *Service {
	return &Service{api: auditpb.NewAuditClient(conn.Of(cc).Retrying())}
}

// List yields the records that match a filter, newest first. The filter may be nil; [auditpb.ListRecordsRequest] describes its fields.
func (s *Service) List(ctx context.Context, filter *auditpb.ListRecordsRequest) iter.Seq2[*auditpb.AuditRecord, error] {
	return conn.Pages(filter.GetPageToken(), func(token string) ([]*auditpb.AuditRecord, string, error) {
		req := &auditpb.ListRecordsRequest{}
		proto.Merge(req, filter)
		req.PageToken = token

		resp, err := s.api.ListRecords(ctx, req)
		return resp.GetRecords(), resp.GetNextPageToken(), err
	})
}

// GetRetention returns how long records are kept, and how full the log is.
func (s *Service) GetRetention(ctx context.Context) (*auditpb.Retention, error) {
	return s.api.GetRetention(ctx, &auditpb.GetRetentionRequest{})
}

// PutRetention sets how long records are kept: 7 to 3650 whole days. It also applies to existing records.
func (s *Service) PutRetention(ctx context.Context, retention time.Duration) (*auditpb.Retention, error) {
	days, err := conn.Whole("retention", retention, 24*time.Hour)
	if err != nil {
		return nil, err
	}
	return s.api.SetRetention(ctx, &auditpb.SetRetentionRequest{Days: days})
}
