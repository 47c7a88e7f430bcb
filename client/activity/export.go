package activity

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// ExportOptions are the options of [Project.Export].
type ExportOptions struct {
	// From and To select the files that have events in this time range. The files may also have other events. A zero time leaves that
	// side unbounded.
	From, To time.Time
}

// Export waits until all earlier events and erasures have reached the Parquet files, and returns an [activitypb.ActivityExport] that
// lists the files. It may take up to 90 seconds longer than client.Config.Timeout.
func (p *Project) Export(ctx context.Context, opts *ExportOptions) (*activitypb.ActivityExport, error) {
	o := valueOf(opts)
	req := &activitypb.ActivityExportRequest{Project: p.name, From: conn.Timestamp(o.From), To: conn.Timestamp(o.To)}
	return p.api.Export(ctx, req, conn.MayTake(activitypb.MaxQueryTime))
}

// OpenFile returns the content of a file that [Project.Export] has listed, which the caller must close. It reads from any node; see
// client.Config.HTTPURLs. If the file was replaced since the export, the error is client.ErrGone.
func (p *Project) OpenFile(ctx context.Context, file *activitypb.ActivityFile) (io.ReadCloser, error) {
	const prefix = "/api/v1/activity/"
	_, rest, found := strings.Cut(file.GetUrl(), prefix)
	if !found {
		return nil, fmt.Errorf("%w: the file is not from an export", conn.ErrInvalid)
	}

	content, err := p.c.Download(ctx, prefix+rest)
	if statusErr, ok := errors.AsType[*conn.StatusError](err); ok && statusErr.Status == http.StatusGone {
		return nil, fmt.Errorf("%w: %s", conn.ErrGone, statusErr.Detail)
	}
	return content, err
}
