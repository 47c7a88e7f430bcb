package receive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Text serves TextRoute. It ignores Content-Type, because curl labels every body as a form by default.
func (c *Receiver) Text(w http.ResponseWriter, r *http.Request) error {
	result, err := c.receive(r, r.Header.Get("Content-Encoding"), decodeText)
	return respond(w, result, err)
}

// Push implements the RPC for a request whose database is already resolved.
func (c *Receiver) Push(ctx context.Context, req *pb.PushMetricsRequest) (*pb.PushedMetrics, error) {
	at, err := c.timeOf(ctx, req)
	if err != nil {
		return nil, err
	}

	b, err := c.store(ctx, req.Database, []byte(req.Text), at, decodeText)
	switch kind := serve.KindOf(err); {
	case err == nil:
		return &pb.PushedMetrics{Samples: uint32(b.Stored.Sum())}, b.RejectionError()
	case errors.Is(err, ingest.ErrTooLarge):
		return nil, serve.Invalidf("%v", ingest.ErrTooLarge)
	case errors.As(err, new(quota.ExceededError)):
		return nil, err
	case b != nil && kind != serve.DiskFull: // some shards may already have stored their samples
		return nil, fmt.Errorf("%w: send the samples again: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	return nil, err
}

// timeOf returns the timestamp for lines without one.
func (c *Receiver) timeOf(ctx context.Context, req *pb.PushMetricsRequest) (int64, error) {
	if req.Time == nil {
		return c.requestTime(ctx)
	}

	var fields check.Fields
	at := fields.Time("time", req.Time)
	return at, fields.Err
}

// maxLineBytes limits the length of a line. It is enough for a series with the largest allowed labels.
const maxLineBytes = 64 << 10

var errUnreadable = errors.New("it has more than 64 KiB, or is not text in UTF-8")

// decodeText parses each line separately, because the parser cannot continue after an error.
func decodeText(body []byte, b *ingest.Batch) error {
	if bytes.Count(body, []byte("\n")) > 2*ingest.MaxSamples { // comment lines are as expensive to parse as samples
		return ingest.ErrTooLarge
	}

	symbols := labels.NewSymbolTable()
	number := 0
	for line := range bytes.Lines(body) {
		number++
		line = bytes.TrimSpace(line)
		if b.Err() != nil || len(line) == 0 {
			continue
		}

		err := errUnreadable
		if len(line) <= maxLineBytes && bytes.IndexByte(line, 0) < 0 { // the parser treats NUL as the end of input
			// The parser appends to its input, which would overwrite the next line.
			err = decodeLine(textparse.NewPromParser(line[:len(line):len(line)], symbols, false), b)
		}

		if err != nil {
			b.Reject(1, fmt.Sprint("line ", number), fmt.Sprintf("%.200v", err))
		}
	}

	return nil
}

func decodeLine(p textparse.Parser, b *ingest.Batch) error {
	entry, err := p.Next()
	switch {
	case errors.Is(err, io.EOF):
	case err != nil:
		return err
	case entry == textparse.EntryType:
		family, kind := p.Type()
		b.SetMetadata(family, kind, nil, nil)
	case entry == textparse.EntryHelp:
		family, help := p.Help()
		b.SetMetadata(family, "", help, nil)
	case entry == textparse.EntrySeries:
		var all labels.Labels
		p.Labels(&all)
		b.StartSeriesFromLabels(all)

		_, at, value := p.Series()
		if at == nil {
			at = &b.DefaultTime
		}
		b.Add(sample.Sample{T: *at, F: value})
	}

	return nil
}
