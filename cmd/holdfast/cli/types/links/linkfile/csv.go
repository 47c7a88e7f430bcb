package linkfile

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/protocol/spreadsheet"
)

var (
	// ownColumns are the columns of Holdfast's CSV export.
	ownColumns = []string{
		"short_code", "domain", "long_url", "title", "tags", "user_id", "created_at", "clicks", "expires_at", "max_clicks",
		"active", "redirect_status", "forward_query", "utm_source", "utm_medium", "utm_campaign", "utm_term", "utm_content",
		"rules", "password_hash", "takedown_reason",
	}
	// yourlsColumns are the columns of the table yourls_url.
	yourlsColumns = []string{"keyword", "url", "title", "timestamp", "ip", "clicks"}
	// listColumns are the columns of a headerless list in the format of the YOURLS plugin "Bulk Import and Shorten". Only the first is
	// required.
	listColumns = []string{"url", "keyword", "title"}

	webURL = regexp.MustCompile(`^(?i)https?://`)
)

// WriteCSV writes links as CSV. It stops at the first error.
func WriteCSV(w io.Writer, all iter.Seq2[*pb.CreateRequest, error]) error {
	out := csv.NewWriter(w)
	if err := out.Write(ownColumns); err != nil {
		return err
	}

	for l, err := range all {
		if err != nil {
			return err
		}

		cells := cellsOf(l)
		for i, cell := range cells {
			cells[i] = strings.ReplaceAll(spreadsheet.Escape(cell), "\r\n", "\r\r\n") // csv.Reader drops one \r at the end of a line
		}

		if err := out.Write(cells); err != nil {
			return err
		}
	}

	out.Flush()
	return out.Error()
}

func cellsOf(l *pb.CreateRequest) []string {
	tags := strings.Join(l.Tags, "|")
	status := ""

	if slices.ContainsFunc(l.Tags, func(tag string) bool {
		return tag == "" || tag != strings.TrimSpace(tag) || strings.ContainsAny(tag, "|,[")
	}) {
		tags = listCell(l.Tags)
	}

	if l.RedirectStatus != 0 {
		status = fmt.Sprint(l.RedirectStatus)
	}

	imported := l.Imported
	u := l.Utm
	return []string{
		l.Alias, l.Domain, l.LongUrl, l.Title, tags, l.UserId, timeCell(imported.GetCreatedAt()), fmt.Sprint(imported.GetClicks()),
		timeCell(l.ExpiresAt), optionalCell(l.MaxClicks), optionalCell(l.Active), status, fmt.Sprint(l.ForwardQuery),
		u.GetSource(), u.GetMedium(), u.GetCampaign(), u.GetTerm(), u.GetContent(),
		listCell(l.Rules), imported.GetPasswordHash(), imported.GetTakedownReason(),
	}
}

// listCell encodes a list as a JSON array, or as an empty cell if the list is empty.
func listCell[T any](list []T) string {
	if len(list) == 0 {
		return ""
	}
	b, _ := json.Marshal(list) // tags and rules contain only strings
	return string(b)
}

func optionalCell[T any](p *T) string {
	if p == nil {
		return ""
	}
	return fmt.Sprint(*p)
}

func timeCell(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return t.AsTime().Format(time.RFC3339Nano)
}

// layout describes a CSV file.
type layout struct {
	comma  rune
	names  []string // the column names
	start  int      // offset of the first link
	ragged bool     // records may omit trailing fields
}

// layoutOf detects the separator and the columns of a CSV file from its first record. If several separators give a known layout, it
// chooses the one that yields the most fields. If none does, best.names is nil.
func layoutOf(data []byte) (best layout) {
	most := 0
	for _, comma := range ",;\t" {
		r := csv.NewReader(bytes.NewReader(data))
		r.Comma = comma

		first, err := r.Read()
		switch {
		case err != nil || len(first) <= most:
			continue
		case webURL.MatchString(first[0]):
			best = layout{comma: comma, names: listColumns, ragged: true}
		case len(first) == len(yourlsColumns) && webURL.MatchString(first[1]):
			best = layout{comma: comma, names: yourlsColumns}
		case slices.ContainsFunc(first, func(name string) bool { return columnOf(name) == "longurl" }):
			best = layout{comma: comma, names: first, start: int(r.InputOffset())}
		default:
			continue
		}
		most = len(first)
	}

	return best
}

func readCSV(data []byte, emit emitFunc) {
	l := layoutOf(data)
	if l.names == nil {
		emit(0, Record{Err: errors.New("unknown format: use CSV with a column long_url, JSON, or an SQL dump of YOURLS")})
		return
	}

	buffer := bufio.NewReader(nil)
	for next := l.start; ; {
		// Each record has its own reader, so that an unclosed quote fails only its own line.
		at := skip(data, next, "\r\n")
		buffer.Reset(bytes.NewReader(data[at:]))
		r := csv.NewReader(buffer)
		r.Comma = l.comma
		cells, err := r.Read()
		next = at + int(r.InputOffset())
		var record Record

		switch {
		case errors.Is(err, io.EOF):
			return
		case err != nil:
			line, _, _ := bytes.Cut(data[at:], []byte("\n"))
			next = at + len(line)
			record.Err = cmp.Or(errors.Unwrap(err), err)
		case strings.TrimSpace(strings.Join(cells, "")) == "":
			continue
		default:
			record = l.record(cells)
		}

		if !emit(at, record) {
			return
		}
	}
}

func (l layout) record(cells []string) Record {
	for i, cell := range cells {
		cells[i] = spreadsheet.Unescape(cell)
	}

	if slices.Equal(l.names, []string{"source", "target", "hits"}) { // a YOURLS plugin's export: source is a short code, a path or a short URL
		cells[0] = strings.TrimRight(cells[0], "/")
		cells[0] = cells[0][strings.LastIndex(cells[0], "/")+1:]
		return recordOf([]string{"keyword", "url", "clicks"}, cells)
	}

	if l.ragged && len(cells) < len(l.names) {
		return recordOf(l.names[:len(cells)], cells)
	}
	return recordOf(l.names, cells)
}
