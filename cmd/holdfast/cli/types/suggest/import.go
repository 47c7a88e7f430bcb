package suggest

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	server "github.com/holdfastdb/holdfast/rpc/types/suggest"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

func newImport(c *cli.CLI) *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use: "import INDEX FILE", Short: "Add or replace the phrases in a file", Args: cobra.ExactArgs(2),
		Long: "Each line has a text, and optionally a weight, a category and aliases, with tabs between them. With - as FILE, it is read from\n" +
			"standard input. Invalid lines are reported and skipped, and make the exit code 1.",
		Example: "  holdfast suggest import shop phrases.tsv\n  printf 'MacBook Air\\t900\\n' | holdfast suggest import shop -",
		RunE: func(cmd *cobra.Command, args []string) error {
			file := os.Stdin
			if args[1] != "-" {
				var err error
				if file, err = os.Open(args[1]); err != nil {
					return cli.UsageErrorf("%w", err)
				}
				defer file.Close()
			}

			return c.Connect(cmd.Context(), func(cl *client.Client) error {
				return importAll(cmd.Context(), c, cl, args[0], bufio.NewReader(file), dryRun)
			})
		},
	}

	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only check the lines")
	return cmd
}

// parseLine parses and validates a tab-separated line: text, then optional weight, category and aliases. It returns nil for a
// blank line.
func parseLine(line string) (*pb.SuggestPhrase, error) {
	const weight, category, aliases = 1, 2, 3 // column indexes
	if strings.TrimSpace(line) == "" {
		return nil, nil
	}
	if !utf8.ValidString(line) {
		return nil, errors.New("it is not UTF-8")
	}

	columns := strings.Split(strings.TrimRight(strings.TrimPrefix(line, "\ufeff"), "\r\n\t"), "\t")
	columns = append(columns, make([]string, max(aliases-len(columns), 0))...)
	p := &pb.SuggestPhrase{Text: strings.TrimSpace(columns[0]), Category: strings.TrimSpace(columns[category])}
	p.Aliases = slices.DeleteFunc(columns[aliases:], func(alias string) bool { return alias == "" })

	if text := strings.TrimSpace(columns[weight]); text != "" {
		var err error
		if p.Weight, err = strconv.ParseFloat(text, 64); err != nil {
			return nil, fmt.Errorf("the weight %.32q is no number", text)
		}
	}
	return p, server.CheckPhrase(p)
}

// maxWeights tracks the largest weight seen so far for each normalized phrase, to deduplicate an import file.
type maxWeights struct {
	byForm   map[string]float64
	repeated int
}

// observe records p and reports whether it is new or has a larger weight than its earlier occurrences.
func (w *maxWeights) observe(p *pb.SuggestPhrase) bool {
	form := normal.Form(p.Text)
	weight := cmp.Or(p.Weight, 1)
	if w.byForm[form] > 0 {
		w.repeated++
	}
	if weight <= w.byForm[form] {
		return false
	}

	w.byForm[form] = weight
	return true
}

// importAll imports the lines of r in batches and prints a summary. Invalid lines are skipped and cause exit code 1.
func importAll(ctx context.Context, c *cli.CLI, cl *client.Client, index string, r *bufio.Reader, dryRun bool) error {
	const maxReportedErrors = 100
	if _, err := cl.Suggest().GetIndex(ctx, index); err != nil {
		return err
	}

	progress := c.Progress("importing phrases", 0)
	defer progress.Done()

	total := &pb.StoredSuggestPhrases{}
	rejected := 0

	var batch []suggest.Phrase
	heaviest := &maxWeights{byForm: make(map[string]float64)}
	for number, isLast := 1, false; !isLast; number++ {
		line, err := r.ReadString('\n')
		if isLast = errors.Is(err, io.EOF); err != nil && !isLast {
			return err
		}

		switch p, err := parseLine(line); {
		case err != nil:
			if rejected++; rejected <= maxReportedErrors {
				c.Warnf("line %d: %v", number, err)
				total.Rejected = append(total.Rejected, &pb.RejectedSuggestPhrase{Number: uint32(number), Reason: err.Error()})
			}
		case p != nil && heaviest.observe(p):
			batch = append(batch, suggest.Phrase{Text: p.Text, Weight: p.Weight, Category: p.Category, Aliases: p.Aliases})
		}

		if len(batch) < pb.MaxBatch && !isLast {
			continue
		}

		stored := &suggest.PutResult{Stored: len(batch)}
		if !dryRun {
			if stored, err = cl.Suggest().Index(index).Put(ctx, batch...); err != nil {
				return fmt.Errorf("%d phrases are surely stored: %w", int(total.Stored)+stored.Stored, err)
			}
		}

		total.Stored += uint32(stored.Stored)
		rejected += len(stored.Rejected)
		batch = batch[:0]
		progress.Add(int64(stored.Stored))
	}

	if progress.Done(); heaviest.repeated > 0 {
		c.Warnf("%d lines repeat a phrase, apart from case and accents: the one with the largest weight is kept", heaviest.repeated)
	}

	t := &cli.Table{Header: []string{"stored", "rejected"}, Rows: [][]string{{fmt.Sprint(total.Stored), fmt.Sprint(rejected)}}}
	if dryRun {
		t.Header[0] = "valid"
	}

	if err := c.Print(total, t); err != nil || rejected == 0 {
		return err
	}
	return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("%d lines were rejected", rejected)}
}
