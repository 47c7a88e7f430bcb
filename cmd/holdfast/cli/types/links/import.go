package links

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/links/linkfile"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	maxFileBytes = 1 << 30
	batchLinks   = 1000
	// A batch is sent once it reaches batchBytes. No single link may exceed batchBytes either, so a batch is always below the 4 MiB
	// request limit.
	batchBytes = 1 << 20
	// maxStalls is the number of consecutive attempts without progress after which an import stops.
	maxStalls       = 5
	parallelLookups = 64
	maxIgnored      = 1000 // bounds the list of ignored columns: in JSON, each link can have different field names
)

func newImport(c *cli.CLI) *cobra.Command {
	var domain, user string
	var dryRun bool
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Import links from Holdfast, Shlink, YOURLS, Kutt, dub, Bitly or a spreadsheet",
		Long: `Import links from CSV, JSON or an SQL dump of YOURLS. The format is detected. FILE - is standard input.

Links keep their codes, creation times and numbers of clicks. Bad lines are reported, the others are imported, and the
exit code is then 1. Existing links are never changed, so it is safe to import a file again.`,
		Example: "  holdfast link import links.csv --dry-run\n  holdfast link import yourls.sql --domain go.example.com --user ann",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			data, err := readFile(fileOf(args), cmd.InOrStdin())
			if err != nil {
				return err
			}

			return c.Connect(cmd.Context(), func(cl *client.Client) error {
				im := &importer{links: cl.Links(), user: user, DryRun: dryRun, IgnoredColumns: []string{}, Errors: []lineNote{}, Warnings: []lineNote{}}
				im.domain = cli.IfSet(cmd, "domain", domain)

				err := im.run(cmd.Context(), data, c.Progress("importing", 0))
				if errors.Is(err, client.ErrPermission) {
					err = fmt.Errorf("the import stopped at a link whose owner or domain you may not use; --user sets an owner for links without one: %w", err)
				} else if err != nil {
					err = fmt.Errorf("the import stopped, and continues if you run it again: %w", err)
				}
				return cmp.Or(err, im.print(c))
			})
		},
	}

	cmd.Flags().StringVar(&domain, "domain", "", `put all links into this domain; "" is the default domain (default: as in the file)`)
	cli.AllowEmpty(cmd, "domain")
	cmd.Flags().StringVar(&user, "user", "", "owner of the links that have none")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "report what would happen, and create nothing")
	return cmd
}

func readFile(name string, r io.Reader) ([]byte, error) {
	if name != "" {
		f, err := os.Open(name)
		if err != nil {
			return nil, cli.UsageErrorf("%w", err)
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

// importer sends links in batches. Its exported fields form the report that is printed at the end.
type importer struct {
	links        *links.Service
	domain       *string                         // --domain, or nil to keep the domains in the file
	user         string                          // --user
	pathPrefixes map[string]string               // the path prefix of each domain's base URL, keyed by domain
	planned      map[[2]string]*pb.CreateRequest // in a dry run, the links that would be created, keyed by domain and code

	DryRun         bool       `json:"dry_run"`
	RandomCodes    int        `json:"random_codes"` // number of imported links that have no short code in the file
	IgnoredColumns []string   `json:"ignored_columns"`
	Imported       int        `json:"imported"`
	Existing       int        `json:"existing"`
	Failed         int        `json:"failed"`
	Errors         []lineNote `json:"errors"`
	Warnings       []lineNote `json:"warnings"`
}

// lineNote is an error or warning about one line of the file.
type lineNote struct {
	Line   int    `json:"line"`
	Code   string `json:"short_code"`
	Detail string `json:"detail"`
}

// item is a record together with the outcome of importing it.
type item struct {
	linkfile.Record
	created, taken bool // taken means that the short code already belongs to another link
}

func (im *importer) run(ctx context.Context, data []byte, progress *cli.Progress) error {
	defer progress.Done()
	im.pathPrefixes = make(map[string]string)
	im.planned = make(map[[2]string]*pb.CreateRequest)

	for d, err := range im.links.ListDomains(ctx) {
		if err != nil && !errors.Is(err, client.ErrPermission) {
			return err
		}
		if d.GetDefault() {
			im.pathPrefixes[""] = d.Folder()
		}
		im.pathPrefixes[d.GetName()] = d.Folder()
	}

	var batch []*item
	size := 0
	for r := range linkfile.Read(data) {
		for _, name := range r.Ignored {
			if len(im.IgnoredColumns) < maxIgnored && !slices.Contains(im.IgnoredColumns, name) {
				im.IgnoredColumns = append(im.IgnoredColumns, name)
			}
		}

		if r.Err == nil && r.Link != nil {
			r.Err = im.prepare(r.Link)
			if r.CodeIsPath {
				r.Link.Alias = strings.TrimPrefix(r.Link.Alias, im.pathPrefixes[r.Link.Domain])
			}
		}

		batch = append(batch, &item{Record: r})
		size += r.Link.SizeVT()
		if len(batch) == batchLinks || size >= batchBytes {
			if err := im.flush(ctx, batch); err != nil {
				return err
			}
			progress.Set(int64(r.Offset), int64(len(data)))
			batch = nil
			size = 0
		}
	}

	return im.flush(ctx, batch)
}

// prepare applies --domain and --user to a link. It returns an error if the link is too large, or if importing it twice would create a
// duplicate.
func (im *importer) prepare(l *pb.CreateRequest) error {
	if im.domain != nil {
		l.Domain = *im.domain
	}

	l.UserId = cmp.Or(l.UserId, im.user)
	l.Reuse = l.Alias == ""
	l.Imported = cmp.Or(l.Imported, new(pb.Imported))

	isInactive := (l.Active != nil && !*l.Active) || l.Imported.TakedownReason != ""
	switch {
	case l.SizeVT() > batchBytes:
		return errors.New("the link is larger than 1 MiB")
	case l.Reuse && (isInactive || hasPassword(l) || l.MaxClicks != nil):
		return errors.New("a link that is off or has a password or max_clicks needs a short code, so that it is not imported twice")
	}
	return nil
}

// hasPassword reports whether a link has a password or a password hash.
func hasPassword(l *pb.CreateRequest) bool {
	return l.Password != "" || l.Imported.PasswordHash != ""
}

// flush imports a batch and adds it to the report.
func (im *importer) flush(ctx context.Context, batch []*item) error {
	if err := im.create(ctx, batch); err != nil {
		return err
	}
	if im.DryRun {
		im.detectDuplicates(batch)
	}

	lookups, ctx := errgroup.WithContext(ctx)
	lookups.SetLimit(parallelLookups)

	for _, it := range batch {
		if it.taken && im.planned[domainAndCode(it.Link)] == nil {
			lookups.Go(func() error { return im.compareWithExisting(ctx, it) })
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
			if it.Link.Alias == "" {
				im.RandomCodes++
			}
		case it.taken:
			im.Existing++
		}

		if it.Warning != "" {
			im.Warnings = append(im.Warnings, lineNote{it.Line, it.Link.GetAlias(), it.Warning})
		}
	}

	return nil
}

func domainAndCode(l *pb.CreateRequest) [2]string { return [2]string{l.Domain, l.Alias} }

// detectDuplicates marks the links whose short code already appears on an earlier line of the file. It is needed only in a dry run,
// which creates nothing, so the server cannot detect these conflicts.
func (im *importer) detectDuplicates(batch []*item) {
	for _, it := range batch {
		if it.Link.GetAlias() == "" || (!it.created && !it.taken) {
			continue
		}

		first := im.planned[domainAndCode(it.Link)]
		if first == nil {
			if it.created {
				im.planned[domainAndCode(it.Link)] = it.Link
			}
			continue
		}

		it.created = false
		it.taken = true
		it.Err = nil
		if first.LongUrl != it.Link.LongUrl || first.UserId != it.Link.UserId || hasPassword(first) != hasPassword(it.Link) {
			it.Err = errTaken
		}
	}
}

var errTaken = errors.New("the code is taken by a link with another target, owner or password")

// create sends the links of a batch, and retries until each is created or has a permanent error.
func (im *importer) create(ctx context.Context, batch []*item) error {
	for stalls := 0; ; {
		var pending []*item
		var reqs []*pb.CreateRequest
		for _, it := range batch {
			if it.Err == nil && it.Link != nil && !it.created {
				pending = append(pending, it)
				reqs = append(reqs, it.Link)
			}
		}

		if len(pending) == 0 {
			return nil
		}
		if err := sleep.For(ctx, time.Duration(stalls)*time.Second); err != nil {
			return err
		}

		resp, err := im.links.Import(ctx, reqs, &links.BatchOptions{DryRun: im.DryRun})
		if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) {
			return err
		}

		stalls++
		for i, result := range resp.GetResults() {
			switch it, p := pending[i], result.Error; {
			case p == nil:
				it.created = true
				stalls = 0
			case p.Retryable || p.Reason == "OUTCOME_UNKNOWN":
				err = fmt.Errorf("%w: line %d: %s", client.ErrUnavailable, it.Line, p.Detail)
			default:
				it.Err = errors.New(p.Detail)
				it.taken = p.Reason == "CONFLICT" && it.Link.Alias != ""
				stalls = 0
			}
		}

		if stalls == maxStalls {
			return err
		}
	}
}

// compareWithExisting handles an item whose code is taken. If the existing link has the same target, owner and password
// protection, the item is treated as already imported, with a warning if other settings differ.
func (im *importer) compareWithExisting(ctx context.Context, it *item) error {
	old, err := im.links.Get(ctx, it.Link.Alias, &links.GetOptions{Domain: it.Link.Domain})
	if errors.Is(err, client.ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}

	if !sameTarget(old.LongURL, it.Link.LongUrl) || old.UserID != it.Link.UserId || old.HasPassword != hasPassword(it.Link) {
		it.Err = errTaken
		return nil
	}

	it.Err = nil
	if fields := differences(old, it.Link); len(fields) > 0 {
		it.Warn("the link is already there and was not changed, but the file differs in " + strings.Join(fields, ", ") + ": use link update")
	}
	if old.HasPassword {
		it.Warn("the link is already there and keeps its password, which cannot be compared with the file")
	}
	return nil
}

// sameTarget reports whether a URL from the file, once canonicalized, equals a stored target.
func sameTarget(stored, fromFile string) bool {
	canonical, _ := target.Canonical(fromFile) // the server has already validated the URL
	return stored == canonical
}

// differences compares the existing link old with the imported link req, and returns the names of the settings that differ. It
// compares only settings that affect visitors.
func differences(old *links.Link, req *pb.CreateRequest) (fields []string) {
	sameRule := func(a links.Rule, b *pb.Rule) bool {
		return sameTarget(a.LongURL, b.LongUrl) && strings.EqualFold(string(a.Device), b.Device) &&
			strings.EqualFold(a.Country, b.Country) && strings.EqualFold(a.Language, b.Language)
	}

	u := req.Utm
	utm := links.UTM{Source: u.GetSource(), Medium: u.GetMedium(), Campaign: u.GetCampaign(), Term: u.GetTerm(), Content: u.GetContent()}

	for name, same := range map[string]bool{
		"active":          old.Active == (req.Active == nil || *req.Active),
		"expires_at":      old.ExpiresAt.UnixMilli() == conn.TimeOf(req.ExpiresAt).UnixMilli(),
		"max_clicks":      old.MaxClicks == int(req.GetMaxClicks()),
		"clicks":          req.MaxClicks == nil || old.Clicks >= int(req.Imported.Clicks),
		"takedown_reason": (old.TakedownReason == "") == (req.Imported.TakedownReason == ""),
		"redirect_status": old.RedirectStatus == cmp.Or(int(req.RedirectStatus), http.StatusFound),
		"forward_query":   old.ForwardQuery == req.ForwardQuery,
		"utm":             old.UTM == utm,
		"rules":           slices.EqualFunc(old.Rules, req.Rules, sameRule),
	} {
		if !same {
			fields = append(fields, name)
		}
	}

	slices.Sort(fields)
	return fields
}

func (im *importer) print(c *cli.CLI) error {
	if c.Format == "table" {
		if len(im.IgnoredColumns) > 0 {
			fmt.Fprintf(c.Stderr, "warning: these columns are ignored: %.64q\n", im.IgnoredColumns)
		}
		if im.RandomCodes > 0 {
			fmt.Fprintf(c.Stderr, "warning: links without a code in the file: %d; each target among them gets one random code\n", im.RandomCodes)
		}

		printNotes(c.Stderr, "warning: ", im.Warnings)
		printNotes(c.Stderr, "", im.Errors)
	}

	summary := fmt.Sprintf("%d imported, %d already there, %d failed", im.Imported, im.Existing, im.Failed)
	if im.DryRun {
		summary = "dry run, nothing was created: " + summary
	}

	if err := c.PrintValue(im, cli.TextTable(summary)); err != nil || im.Failed == 0 {
		return err
	}
	return cli.ErrDenied
}

func printNotes(w io.Writer, prefix string, notes []lineNote) {
	for _, n := range notes {
		where := fmt.Sprint("line ", n.Line)
		if n.Code != "" { // also print the code, because a JSON or SQL file can have all links on one line
			where += fmt.Sprintf(", code %.64q", n.Code)
		}
		fmt.Fprintf(w, "%s%s: %s\n", prefix, where, n.Detail)
	}
}
