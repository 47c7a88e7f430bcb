package metrics

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/metrics"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
)

func (c *commands) newPush() *cobra.Command {
	return &cobra.Command{
		Use: "push FILE", Short: "Store the samples in a file in Prometheus' text format", Args: cobra.ExactArgs(1),
		Long:    "With - as FILE, it is read from standard input. Lines without a time get the current one. If some lines are rejected, the\nothers are stored, and the exit code is 1. Times are in milliseconds, unlike those of metric export.",
		Example: "  holdfast metric push samples.txt\n  curl -s localhost:9100/metrics | holdfast metric push -",
		RunE: c.withClient(func(ctx context.Context, api *metrics.Database, args []string) error {
			file := os.Stdin
			if args[0] != "-" {
				var err error
				if file, err = os.Open(args[0]); err != nil {
					return cli.UsageErrorf("%w", err)
				}
				defer file.Close()
			}
			return c.push(ctx, api, bufio.NewReader(file))
		}),
	}
}

// nextLines returns about 1 MiB of whole lines. It returns io.EOF together with the last lines.
func nextLines(r *bufio.Reader) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(r, 1<<20))
	if err != nil {
		return nil, err
	}
	rest, err := r.ReadBytes('\n')
	return append(text, rest...), err
}

func (c *commands) push(ctx context.Context, api *metrics.Database, r *bufio.Reader) error {
	progress := c.Progress("storing samples", 0)
	defer progress.Done()

	// Validate the database name with an empty push, so that any later ErrInvalid can be attributed to the file's lines.
	if _, err := api.Push(ctx, "", nil); err != nil {
		return err
	}

	stored := 0
	linesBefore := 0

	isRejected := false
	began := time.Now()
	for isLast := false; !isLast; {
		text, err := nextLines(r)
		if isLast = errors.Is(err, io.EOF); err != nil && !isLast {
			return err
		}

		// gRPC strings must be UTF-8. Replace invalid bytes with NUL, so that the server rejects only the affected lines.
		count, err := api.Push(ctx, strings.ToValidUTF8(string(text), "\x00"), &metrics.PushOptions{Time: began})
		switch {
		case errors.Is(err, client.ErrInvalid) && linesBefore > 0:
			c.Warnf("counting from line %d: %v", linesBefore+1, err)
		case errors.Is(err, client.ErrInvalid):
			c.Warnf("%v", err)
		case err != nil:
			return fmt.Errorf("only the first %d lines are surely stored: %w", linesBefore, err)
		}

		stored, linesBefore, isRejected = stored+count, linesBefore+bytes.Count(text, []byte("\n")), isRejected || err != nil
		progress.Add(int64(count))
	}

	progress.Done()
	err := c.Print(&pb.PushedMetrics{Samples: uint32(stored)}, &cli.Table{Header: []string{"samples"}, Rows: [][]string{{fmt.Sprint(stored)}}})
	if err == nil && isRejected {
		return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("some lines were rejected, and %d samples are stored", stored)}
	}
	return err
}

func (c *commands) newExport() *cobra.Command {
	var start, end time.Time
	var resolution time.Duration
	cmd := &cobra.Command{
		Use: "export SELECTOR", Short: "Print samples as OpenMetrics, oldest first", Args: cobra.ExactArgs(1),
		Long:    "It leaves out native histograms, which the format does not have. With -o json, it prints a line for each series and part of the range.",
		Example: "  holdfast metric export '{job=\"node\"}' --start 7d > node.txt\n  promtool tsdb create-blocks-from openmetrics node.txt data",
		RunE: c.withClient(func(ctx context.Context, api *metrics.Database, args []string) error {
			const defaultRange, maxFutureSkew = 14 * 24 * time.Hour, 10 * time.Minute
			if end.IsZero() {
				end = time.Now().Add(maxFutureSkew)
			}
			if start.IsZero() {
				start = end.Add(-defaultRange)
			}
			if !start.Before(end) {
				return cli.UsageErrorf("--start must be before --end")
			}
			if c.Format == "yaml" {
				return cli.UsageErrorf("export does not support YAML: use -o table or -o json")
			}

			return c.export(api.Export(ctx, args[0], start.Add(-time.Millisecond), end, &metrics.ExportOptions{Resolution: resolution}))
		}),
	}

	cmd.Flags().Var(timeFlag{&start}, "start", "a time, a date, or a duration before now, such as 6h (default 14 days before the end)")
	cmd.Flags().Var(timeFlag{&end}, "end", "a time, a date, or a duration before now (default: after the newest sample)")
	cmd.Flags().Var((*cli.Duration)(&resolution), "resolution", "print the coarsest rollups up to this, such as 1h, instead of raw samples")
	return cmd
}

func (c *commands) export(parts iter.Seq2[*metrics.Result, error]) error {
	out := bufio.NewWriter(c.Stdout)
	printed := make(map[string]bool)
	progress := c.Progress("exporting samples", 0)
	defer progress.Done()

	for part, err := range parts {
		if err != nil {
			return errors.Join(err, out.Flush())
		}

		result := resultToProto(part)
		c.printNewNotes(result, printed)
		for _, s := range result.Series {
			c.writeSeries(out, s)
			progress.Add(int64(len(s.Values)))
		}

		if err := out.Flush(); err != nil {
			return err
		}
	}

	if c.Format == "table" {
		_, _ = fmt.Fprintln(out, "# EOF") // Flush returns its error
	}
	return out.Flush()
}

// resultToProto converts the series and notes of a result to the message whose format the output has.
func resultToProto(result *metrics.Result) *pb.MetricAnswer {
	m := &pb.MetricAnswer{Notes: result.Notes}
	for _, s := range result.Series {
		series := &pb.MetricSeries{Labels: s.Labels, Histograms: uint32(s.OmittedHistograms)}
		for _, sample := range s.Samples {
			series.Times = append(series.Times, sample.Time.UnixMilli())
			series.Values = append(series.Values, sample.Value)
		}
		m.Series = append(m.Series, series)
	}
	return m
}

// writeSeries writes one series. Write errors are reported by out.Flush.
func (c *commands) writeSeries(out *bufio.Writer, s *pb.MetricSeries) {
	if c.Format == "json" {
		line, _ := protojson.MarshalOptions{UseProtoNames: true}.Marshal(s) // cannot fail: s was decoded from a response
		_, _ = fmt.Fprintf(out, "%s\n", line)
		return
	}

	name := protocol.Name(s.Labels)
	for i, value := range s.Values {
		_, _ = fmt.Fprintf(out, "%s %s %d.%03d\n", name, strconv.FormatFloat(value, 'g', -1, 64), s.Times[i]/1000, s.Times[i]%1000)
	}
}
