package links

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/links/linkfile"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	maxFileBytes = 1 << 30
	batchLinks   = 1000
	// A batch is sent when it reaches batchBytes, and no link is larger. So it stays below the 4 MiB of a request.
	batchBytes = 1 << 20
	// maxStalls is the number of attempts without progress after which an import stops.
	maxStalls       = 5
	parallelLookups = 64
)

func newImport(c *cli.CLI) *cobra.Command {
	var domain, user string
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Import links from Holdfast, Shlink, YOURLS or a spreadsheet",
		Long: `Import links from CSV, JSON or an SQL dump of YOURLS. The format is detected. FILE - is standard input.

Links keep their codes, creation times and numbers of clicks. Bad lines are reported, the others are imported, and the
exit code is then 1. Existing links are never changed, so it is safe to import a file again.`,
		Example: "  holdfast link import links.csv\n  holdfast link import yourls.sql --domain go.example.com --user ann",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			data, err := readFile(fileOf(args), cmd.InOrStdin())
			if err != nil {
				return err
			}
			cl, err := c.Dial(cmd.Context())
			if err != nil {
				return err
			}
			defer cl.Close()
			im := &importer{links: cl.Links(), user: user, Errors: []lineNote{}, Warnings: []lineNote{}}
			if cmd.Flags().Changed("domain") {
				im.domain = &domain
			}
			err = im.run(cmd.Context(), data, c.Progress("importing", 0))
			if err != nil {
				err = cli.WithExitCode(fmt.Errorf("the import stopped, and continues if you run it again: %w", err))
			}
			return cmp.Or(err, im.print(c))
		},
	}
	cmd.Flags().StringVar(&domain, "domain", "", `put all links into this domain; "" is the default domain (default: as in the file)`)
	cmd.Flags().StringVar(&user, "user", "", "owner of the links that have none")
	return cmd
}

func readFile(name string, r io.Reader) ([]byte, error) {
	if name != "" {
		f, err := os.Open(name)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		r = f
	}
	data, err := io.ReadAll(io.LimitReader(r, maxFileBytes+1))
	if len(data) > maxFileBytes {
		return nil, errors.New("the file is larger than 1 GiB: import it in parts")
	}
	return data, err
}

// importer sends links in batches. Its exported fields are the report.
type importer struct {
	links  *links.Links
	domain *string
	user   string

	Imported int        `json:"imported"`
	Existing int        `json:"existing"`
	Failed   int        `json:"failed"`
	Errors   []lineNote `json:"errors"`
	Warnings []lineNote `json:"warnings"`
}

type lineNote struct {
	Line   int    `json:"line"`
	Code   string `json:"short_code"`
	Detail string `json:"detail"`
}

// item is a record and what became of it.
type item struct {
	linkfile.Record
	created, taken bool
}

func (im *importer) run(ctx context.Context, data []byte, progress *cli.Progress) error {
	defer progress.Done()
	var batch []*item
	size := 0
	for r := range linkfile.Read(data) {
		if r.Err == nil && r.Link != nil {
			r.Err = im.prepare(r.Link)
		}
		batch, size = append(batch, &item{Record: r}), size+r.Link.SizeVT()
		if len(batch) == batchLinks || size >= batchBytes {
			if err := im.flush(ctx, batch); err != nil {
				return err
			}
			progress.Set(int64(r.Offset), int64(len(data)))
			batch, size = nil, 0
		}
	}
	return im.flush(ctx, batch)
}

// prepare applies the flags to a link, and makes sure that sending it twice creates it once.
func (im *importer) prepare(l *links.CreateRequest) error {
	if im.domain != nil {
		l.Domain = *im.domain
	}
	l.UserId, l.Reuse, l.Imported = cmp.Or(l.UserId, im.user), l.Alias == "", cmp.Or(l.Imported, new(links.Imported))
	off := (l.Active != nil && !*l.Active) || l.Imported.TakedownReason != ""
	switch {
	case l.SizeVT() > batchBytes:
		return errors.New("the link is larger than 1 MiB")
	case l.Reuse && (off || protected(l) || l.MaxClicks != nil):
		return errors.New("a link that is off or has a password or max_clicks needs a short code, so that it is not imported twice")
	}
	return nil
}

func protected(l *links.CreateRequest) bool { return l.Password != "" || l.Imported.PasswordHash != "" }

// flush imports a batch and adds it to the report.
func (im *importer) flush(ctx context.Context, batch []*item) error {
	if err := im.create(ctx, batch); err != nil {
		return err
	}
	lookups, ctx := errgroup.WithContext(ctx)
	lookups.SetLimit(parallelLookups)
	for _, it := range batch {
		if it.taken {
			lookups.Go(func() error { return im.compare(ctx, it) })
		}
	}
	if err := lookups.Wait(); err != nil {
		return err
	}
	for _, it := range batch {
		switch {
		case it.Err != nil:
			im.Failed++
			im.Errors = append(im.Errors, lineNote{it.Line, it.Link.GetAlias(), it.Err.Error()})
		case it.created:
			im.Imported++
		case it.taken:
			im.Existing++
		}
		if it.Warning != "" {
			im.Warnings = append(im.Warnings, lineNote{it.Line, it.Link.GetAlias(), it.Warning})
		}
	}
	return nil
}

// create sends links until each is created or has an error.
func (im *importer) create(ctx context.Context, batch []*item) error {
	for stalls := 0; ; {
		var open []*item
		q := new(links.CreateBatchRequest)
		for _, it := range batch {
			if it.Err == nil && it.Link != nil && !it.created {
				open, q.Links = append(open, it), append(q.Links, it.Link)
			}
		}
		if len(open) == 0 {
			return nil
		}
		if err := sleep.For(ctx, time.Duration(stalls)*time.Second); err != nil {
			return err
		}
		r, err := im.links.CreateBatch(ctx, q)
		if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) {
			return err
		}
		stalls++
		for i, result := range r.GetResults() {
			switch it, p := open[i], result.Error; {
			case p == nil:
				it.created, stalls = true, 0
			case p.Retryable || p.Reason == "OUTCOME_UNKNOWN":
				err = fmt.Errorf("%w: line %d: %s", client.ErrUnavailable, it.Line, p.Detail)
			default:
				it.Err, it.taken, stalls = errors.New(p.Detail), p.Reason == "CONFLICT" && it.Link.Alias != "", 0
			}
		}
		if stalls == maxStalls {
			return err
		}
	}
}

// compare clears the error of an item whose code is taken by the same link.
func (im *importer) compare(ctx context.Context, it *item) error {
	old, err := im.links.Resolve(ctx, &links.ResolveRequest{ShortCode: it.Link.Alias, Domain: it.Link.Domain})
	if errors.Is(err, client.ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	longURL, _ := target.Canonical(it.Link.LongUrl) // the node has accepted it
	if old.LongUrl == longURL && old.UserId == it.Link.UserId && old.HasPassword == protected(it.Link) {
		it.Err = nil
	} else {
		it.Err = errors.New("the code is taken by a link with another target, owner or password")
	}
	return nil
}

func (im *importer) print(c *cli.CLI) error {
	if c.Format == "table" {
		printNotes(c.Stderr, "warning: ", im.Warnings)
		printNotes(c.Stderr, "", im.Errors)
	}
	summary := fmt.Sprintf("%d imported, %d already there, %d failed", im.Imported, im.Existing, im.Failed)
	if err := c.PrintValue(im, &cli.Table{Rows: [][]string{{summary}}}); err != nil || im.Failed == 0 {
		return err
	}
	return cli.ErrDenied
}

func printNotes(w io.Writer, prefix string, notes []lineNote) {
	for _, n := range notes {
		where := fmt.Sprint("line ", n.Line)
		if n.Code != "" { // JSON and SQL can have all links in one line
			where += fmt.Sprintf(", code %.64q", n.Code)
		}
		fmt.Fprintf(w, "%s%s: %s\n", prefix, where, n.Detail)
	}
}
