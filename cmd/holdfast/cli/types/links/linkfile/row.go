package linkfile

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/url"
	"path"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/client/links"
)

// synonyms has the names that other services give our columns, in the form of columnOf.
var synonyms = map[string]string{
	"alias": "shortcode", "keyword": "shortcode", "customslug": "shortcode", "url": "longurl", "target": "longurl",
	"datecreated": "createdat", "timestamp": "createdat", "validuntil": "expiresat", "maxvisits": "maxclicks",
	"visits": "clicks", "visitscount": "clicks", "visitssummary.total": "clicks", "hits": "clicks",
}

var withoutSeparators = strings.NewReplacer(" ", "", "_", "", "-", "")

// columnOf returns the same name for "Long URL", "longUrl", "long_url" and their synonyms.
func columnOf(name string) string {
	name = withoutSeparators.Replace(strings.ToLower(strings.TrimPrefix(name, "meta.")))
	return cmp.Or(synonyms[name], name)
}

// row has the cells of a record by column. Its methods remember the first error.
type row struct {
	cells map[string]string
	err   error
}

// recordOf converts cells to a link. It ignores columns that it does not know.
func recordOf(names, cells []string) Record {
	if len(cells) != len(names) {
		return Record{Err: fmt.Errorf("the record has %d fields instead of %d", len(cells), len(names))}
	}
	r := &row{cells: make(map[string]string, len(names))}
	for i, name := range names {
		name = columnOf(name)
		r.cells[name] = cmp.Or(r.cells[name], cells[i])
	}
	l := &links.CreateRequest{
		Alias: r.text("short_code"), Domain: r.word("domain"), LongUrl: r.word("long_url"), Title: r.text("title"),
		Tags: r.tags(), UserId: r.text("user_id"), ExpiresAt: r.time("expires_at"), MaxClicks: r.number("max_clicks"),
		Active: r.boolean("active"), RedirectStatus: orZero(r.number("redirect_status")),
		ForwardQuery: orZero(r.boolean("forward_query")), Password: r.text("password"), Rules: r.rules(),
		Utm: &links.UTM{
			Source: r.text("utm_source"), Medium: r.text("utm_medium"), Campaign: r.text("utm_campaign"),
			Term: r.text("utm_term"), Content: r.text("utm_content"),
		},
		Imported: &links.Imported{
			CreatedAt: r.time("created_at"), Clicks: orZero(r.number("clicks")),
			PasswordHash: r.word("password_hash"), TakedownReason: r.text("takedown_reason"),
		},
	}
	if l.Utm.SizeVT() == 0 {
		l.Utm = nil
	}
	if l.Alias == "" && r.word("short_url") != "" {
		r.splitShortURL(l)
	}
	var warnings []string
	if since := r.time("validSince").AsTime(); since.After(time.Now()) {
		l.Active = new(false)
		warnings = append(warnings, "links have no start time, so this one is off: switch it on at "+since.Format(time.RFC3339))
	}
	if orZero(r.boolean("hasRedirectRules")) {
		warnings = append(warnings, "the file does not contain the redirect rules: add them with link update --rule")
	}
	return Record{Link: l, Warning: strings.Join(warnings, "; "), Err: r.err}
}

func orZero[T any](p *T) T { return *cmp.Or(p, new(T)) }

func (r *row) fail(name, advice string) {
	r.err = cmp.Or(r.err, fmt.Errorf("%s %.64q: %s", name, r.cells[columnOf(name)], advice))
}

func (r *row) text(name string) string {
	text := r.cells[columnOf(name)]
	if !utf8.ValidString(text) {
		r.err = cmp.Or(r.err, fmt.Errorf("%s is not valid UTF-8: save the file in that encoding", name))
	}
	return text
}

func (r *row) word(name string) string { return strings.TrimSpace(r.text(name)) }

func (r *row) number(name string) *uint32 {
	text := r.word(name)
	if text == "" {
		return nil
	}
	n, err := strconv.ParseUint(text, 10, 32)
	if err != nil {
		r.fail(name, "use a whole number from 0 to 4294967295")
	}
	return new(uint32(n))
}

func (r *row) boolean(name string) *bool {
	text := r.word(name)
	if text == "" {
		return nil
	}
	b, err := strconv.ParseBool(text)
	if err != nil {
		r.fail(name, "use true or false")
	}
	return &b
}

// time takes times without a zone as UTC.
func (r *row) time(name string) *timestamppb.Timestamp {
	text := r.word(name)
	if text == "" || text == "0000-00-00 00:00:00" { // MySQL's zero
		return nil
	}
	for _, layout := range []string{time.RFC3339, time.DateTime, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil && timestamppb.New(t).IsValid() {
			return timestamppb.New(t)
		}
	}
	r.fail(name, "use a time such as 2026-01-31T00:00:00Z")
	return nil
}

// tags accepts a JSON array, or tags that are separated by | or else by commas.
func (r *row) tags() []string {
	text, separator := r.word("tags"), ","
	var array, tags []string
	if strings.HasPrefix(text, "[") && json.Unmarshal([]byte(text), &array) == nil {
		return array
	}
	if strings.Contains(text, "|") {
		separator = "|"
	}
	for tag := range strings.SplitSeq(text, separator) {
		if tag = strings.TrimSpace(tag); tag != "" {
			tags = append(tags, tag)
		}
	}
	return tags
}

func (r *row) rules() (rules []*links.Rule) {
	if text := r.word("rules"); text != "" {
		d := json.NewDecoder(strings.NewReader(text))
		d.DisallowUnknownFields()
		if d.Decode(&rules) != nil || d.More() {
			r.fail("rules", `use JSON such as [{"device":"ios","long_url":"https://example.com"}]`)
		}
	}
	for _, device := range []string{"android", "ios", "desktop"} { // Shlink 3
		if to := r.word("deviceLongUrls." + device); to != "" {
			rules = append(rules, &links.Rule{Device: device, LongUrl: to})
		}
	}
	return rules
}

// splitShortURL takes the code from the short URL, and also the domain if there is no column for it.
func (r *row) splitShortURL(l *links.CreateRequest) {
	u, err := url.Parse(r.word("short_url"))
	if err != nil || u.Host == "" || len(u.Path) < 2 || !utf8.ValidString(u.Host+u.Path) {
		r.fail("short_url", "use a URL such as https://go.example.com/docs")
		return
	}
	if _, yourls := r.cells["ip"]; yourls { // it has one domain, and may be installed in a folder
		l.Alias = path.Base(u.Path)
		return
	}
	l.Alias = u.Path[1:]
	if _, ok := r.cells["domain"]; !ok {
		l.Domain = u.Hostname()
	}
}
