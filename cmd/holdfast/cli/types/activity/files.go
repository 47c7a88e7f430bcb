package activity

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// progressReader adds the number of bytes read to a progress bar.
type progressReader struct {
	io.Reader
	progress *cli.Progress
}

func (r progressReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.progress.Add(int64(n))
	return n, err
}

func newImport(c *cli.CLI) *cobra.Command {
	var format string
	cmd := &cobra.Command{
		Use: "import PROJECT FILE", Short: "Import events from a file, skipping duplicates", Args: cobra.ExactArgs(2),
		Long: "The file has an event in Segment's JSON on each line, or is an access log in the Combined Log Format. It may be gzipped.\n" +
			"With - as FILE, it is read from standard input. Events keep their times. The exit code is 1 if any line was rejected.",
		Example: "  holdfast activity import shop events.jsonl.gz\n  holdfast activity import site access.log --format access-log",
		RunE: inProject(c, func(ctx context.Context, api *project, args []string) error {
			file := os.Stdin
			size := int64(0)

			if args[0] != "-" {
				var err error
				if file, err = os.Open(args[0]); err != nil {
					return cli.UsageErrorf("%w", err)
				}
				defer file.Close()
			}

			if stat, err := file.Stat(); err == nil {
				size = stat.Size()
			}

			progress := c.Progress("importing", size)
			i := &importer{c: c, api: api, format: format}

			err := i.run(ctx, progressReader{file, progress})
			if progress.Done(); err != nil {
				return fmt.Errorf("the import has ended after line %d; run it again: %w", i.linesSent, err)
			}
			return i.report()
		}),
	}

	cmd.Flags().StringVar(&format, "format", pb.FormatSegment, "segment or access-log")
	return cmd
}

// importer sends the lines of a file in batches.
type importer struct {
	c      *cli.CLI
	api    *project
	format string

	lines            []string
	batchBytes       int
	linesSent        int
	stored, rejected int
}

func (i *importer) run(ctx context.Context, file io.Reader) error {
	// The server rejects lines longer than maxLine anyway, so it is safe to truncate them.
	const maxLine, maxBatch = 64 << 10, 1 << 20
	r := bufio.NewReaderSize(file, maxLine)
	if magic, _ := r.Peek(2); bytes.Equal(magic, []byte{0x1f, 0x8b}) { // a Peek error resurfaces on the next read
		unpacked, err := gzip.NewReader(r)
		if err != nil {
			return err
		}
		r = bufio.NewReaderSize(unpacked, maxLine)
	}

	for {
		raw, err := r.ReadSlice('\n')
		line := strings.ToValidUTF8(strings.TrimPrefix(string(raw), "\uFEFF"), "\uFFFD")

		for errors.Is(err, bufio.ErrBufferFull) {
			_, err = r.ReadSlice('\n')
		}

		isLast := errors.Is(err, io.EOF)
		if err != nil && !isLast {
			return err
		}

		i.lines = append(i.lines, line)
		i.batchBytes += len(line)
		if isLast || i.batchBytes >= maxBatch || len(i.lines) == pb.MaxImportLines {
			if err := i.send(ctx); err != nil || isLast {
				return err
			}
		}
	}
}

func (i *importer) send(ctx context.Context) error {
	const maxReportedErrors = 20
	resp, err := i.api.Import(ctx, activity.Format(i.format), i.lines, &activity.ImportOptions{LinesBefore: uint64(i.linesSent)})
	if err != nil {
		return err
	}

	for _, line := range resp.Rejected {
		if i.rejected++; i.rejected <= maxReportedErrors {
			i.c.Warnf("line %d is rejected: %s", i.linesSent+line.Index+1, line.Reason)
		}
	}

	i.stored += resp.Stored
	i.lines, i.batchBytes, i.linesSent = nil, 0, i.linesSent+len(i.lines)
	return nil
}

func (i *importer) report() error {
	t := &cli.Table{Header: []string{"stored", "rejected"}, Rows: [][]string{{fmt.Sprint(i.stored), fmt.Sprint(i.rejected)}}}
	if err := i.c.PrintValue(map[string]int{"stored": i.stored, "rejected": i.rejected}, t); err != nil || i.rejected == 0 {
		return err
	}
	return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("%d lines were rejected, and the others are stored", i.rejected)}
}

func newExport(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "export PROJECT DIR", Short: "Download the events as Parquet files", Args: cobra.ExactArgs(2),
		Long: "Files from an earlier export to DIR are kept if they are still listed, and deleted otherwise. DIR therefore has each\n" +
			"event once, and no erased user. Use a separate directory for each project and time range.",
		Example: "  holdfast activity export shop events\n  duckdb -c \"SELECT event, count(*) FROM 'events/events-*.parquet' GROUP BY ALL\"",
	}

	p := addTimeRangeFlags(cmd)
	cmd.Flags().StringSliceVar(&c.HTTPURLs, "http-url", nil, "base URLs for downloads, if the nodes' HTTP ports are behind a proxy or differ from gRPC in TLS")

	cmd.RunE = inProject(c, func(ctx context.Context, api *project, args []string) error {
		if err := os.MkdirAll(args[0], 0o700); err != nil {
			return cli.UsageErrorf("%w", err)
		}

		export, err := api.Export(ctx, &activity.ExportOptions{From: p.from.Time, To: p.to.Time})
		if err != nil {
			return err
		}

		var events, size int64
		for _, f := range export.Files {
			events += int64(f.Events)
			size += int64(f.Bytes)
		}

		if err := download(ctx, api, export.Files, args[0], c.Progress("downloading", size)); err != nil {
			return fmt.Errorf("%w; run the same command again to continue", err)
		}

		t := &cli.Table{Header: []string{"files", "events", "size"}}
		t.Add(fmt.Sprint(len(export.Files)), fmt.Sprint(events), cli.FormatBytes(float64(size)))
		return c.Print(export, t)
	})

	return cmd
}

// download makes dir match the export: it downloads the given files, and deletes files of earlier exports that are not among them.
func download(ctx context.Context, api *project, files []*pb.ActivityFile, dir string, progress *cli.Progress) error {
	defer progress.Done()
	for _, f := range files {
		path := filepath.Join(dir, filepath.Base(f.Name))

		// Skip event files that are already downloaded. Identity files (identities-N.parquet) keep their names when their content
		// changes, so they are always downloaded again.
		if stat, err := os.Stat(path); err == nil && f.Events > 0 && stat.Size() == int64(f.Bytes) {
			progress.Add(stat.Size())
			continue
		}

		if err := downloadFile(ctx, api, f, path, progress); err != nil {
			return err
		}
	}

	entries, err := os.ReadDir(dir)
	for _, entry := range entries {
		isListed := slices.ContainsFunc(files, func(f *pb.ActivityFile) bool { return f.Name == entry.Name() })
		if exportedName.MatchString(entry.Name()) && !isListed {
			err = errors.Join(err, os.Remove(filepath.Join(dir, entry.Name())))
		}
	}
	return err
}

// exportedName matches only the files that an export writes, so that no other file is deleted.
var exportedName = regexp.MustCompile(`^(events-[\dT-]{13}-[\da-f]{32}|identities-\d+)\.parquet$`)

// downloadFile downloads f to a temporary file and renames it to path, so that a failure leaves no partial file.
func downloadFile(ctx context.Context, api *project, f *pb.ActivityFile, path string, progress *cli.Progress) error {
	content, err := api.OpenFile(ctx, f)
	if err != nil {
		return err
	}
	defer content.Close()

	return cli.ReplaceFile(path, func(out *os.File) error {
		_, err := io.Copy(out, progressReader{content, progress})
		return err
	})
}
