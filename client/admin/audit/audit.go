// Package audit reads the audit log of a cluster.
package audit

import (
	"context"
	"iter"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses. audit.proto describes their fields.
type (
	Record    = pb.AuditRecord
	Filter    = pb.ListRecordsRequest
	Retention = pb.Retention
)

// Log is the API of the audit log.
type Log struct{ api pb.AuditClient }

// New returns the audit log API for a connection. Applications use client.Client.Audit instead.
func New(c *conn.Conn) *Log { return &Log{pb.NewAuditClient(c.Retrying())} }

// Records yields the records that match a filter, newest first. The filter may be nil.
func (l *Log) Records(ctx context.Context, f *Filter) iter.Seq2[*Record, error] {
	return conn.Pages(f.GetPageToken(), func(token string) ([]*Record, string, error) {
		req := &Filter{}
		proto.Merge(req, f)
		req.PageToken = token
		resp, err := l.api.ListRecords(ctx, req)
		return resp.GetRecords(), resp.GetNextPageToken(), err
	})
}

// Retention returns how long records are kept, and how full the log is.
func (l *Log) Retention(ctx context.Context) (*Retention, error) {
	return l.api.GetRetention(ctx, &pb.GetRetentionRequest{})
}

// SetRetention sets how many days records are kept. It also applies to existing records.
func (l *Log) SetRetention(ctx context.Context, days uint32) (*Retention, error) {
	return l.api.SetRetention(ctx, &pb.SetRetentionRequest{Days: days})
}
