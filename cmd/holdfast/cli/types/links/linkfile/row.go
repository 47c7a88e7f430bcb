package linkfile

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"path"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// synonyms maps the column names of other services to Holdfast's. Keys and values are in lower case and without separators; see
// columnOf.
var synonyms = map[string]string{
	"alias": "shortcode", "keyword": "shortcode", "customslug": "shortcode", "url": "longurl", "target": "longurl",
	"datecreated": "createdat", "timestamp": "createdat", "validuntil": "expiresat", "maxvisits": "maxclicks",
	"visits": "clicks", "visitscount": "clicks", "visitssummary.total": "clicks", "hits": "clicks",
	// Kutt, dub and Bitly
	"address": "shortcode", "customurl": "shortcode", "key": "shortcode", "link": "shorturl", "shortlink": "shorturl",
	"bitlink": "shorturl", "destinationurl": "longurl", "originalurl": "longurl", "expirein": "expiresat",
	"visitcount": "clicks", "totalclicks": "clicks", "created": "createdat",
	"ios": "devicelongurls.ios", "android": "devicelongurls.android",
}

var withoutSeparators = strings.NewReplacer(" ", "", "_", "", "-", "")

// columnOf normalizes a column name, so that "Long URL", "longUrl", "long_url" and their synonyms all give the same result.
func columnOf(name string) string {
	name = withoutSeparators.Replace(strings.ToLower(strings.TrimPrefix(name, "meta.")))
	return cmp.Or(synonyms[name], name)
}

// row holds the cells of one record, keyed by normalized column name. Its methods store the first error in err.
type row struct {
	cells map[string]string
	read  map[string]bool // the columns that have been read; the others are reported as ignored
	err   error
}

// recordOf converts cells to a link.
func recordOf(names, cells []string) Record {
	if len(cells) != len(names) {
		return Record{Err: fmt.Errorf("the record has %d fields instead of %d", len(cells), len(names))}
	}

	r := &row{cells: make(map[string]string, len(names)), read: make(map[string]bool)}
	for i, name := range names {
		name = columnOf(name)
		r.cells[name] = cmp.Or(r.cells[name], cells[i])
	}

	record := Record{Link: r.link(), CodeIsPath: r.trimmed("short_code") == ""}
	if code := record.Link.Alias; code != strings.TrimSpace(code) {
		record.Warn("the code begins or ends with a space, which is kept")
	}

	r.readHistory(&record)
	r.readRestrictions(&record)

	for i, name := range names {
		if column := columnOf(name); !r.read[column] || (cells[i] != "" && cells[i] != r.cells[column]) {
			record.Ignored = append(record.Ignored, name)
		}
	}

	record.Err = r.err
	return record
}

// link returns the link with its settings. Title and tags are not checked; see fitToLimits.
func (r *row) link() *pb.CreateRequest {
	l := &pb.CreateRequest{
		Alias: r.text("short_code"), Domain: r.trimmed("domain"), LongUrl: r.trimmed("long_url"), Title: r.cell("title"),
		Tags: r.tags(), UserId: r.text("user_id"), ExpiresAt: r.time("expires_at"), MaxClicks: r.number("max_clicks"),
		Active: r.boolean("active"), RedirectStatus: orZero(r.number("redirect_status")),
		ForwardQuery: orZero(r.boolean("forward_query")), Password: r.text("password"), Rules: r.rules(),
		Utm: &pb.UTM{
			Source: r.text("utm_source"), Medium: r.text("utm_medium"), Campaign: r.text("utm_campaign"),
			Term: r.text("utm_term"), Content: r.text("utm_content"),
		},
		Imported: &pb.Imported{
			PasswordHash: r.trimmed("password_hash"), TakedownReason: r.text("takedown_reason"),
		},
	}
	if l.Utm.SizeVT() == 0 {
		l.Utm = nil
	}

	switch short := r.trimmed("short_url"); {
	case short == "":
	case l.Alias == "":
		r.splitShortURL(l)
	default: // Shlink's web client exports codes percent-encoded. Decoding is safe, because no valid code contains a percent sign.
		if code, err := url.PathUnescape(l.Alias); err == nil && utf8.ValidString(code) {
			l.Alias = code
		}
	}

	return l
}

// readHistory reads the creation time and the click count. An invalid value causes only a warning, except that an invalid click count
// is an error if the link has max_clicks.
func (r *row) readHistory(record *Record) {
	imported := record.Link.Imported
	warnOnError := func(read func()) {
		before := r.err
		if read(); before == nil && r.err != nil {
			record.Warn(fmt.Sprintf("left out %v", r.err))
			r.err = nil
		}
	}

	warnOnError(func() { imported.CreatedAt = r.time("created_at") })
	readClicks := func() { imported.Clicks = orZero(r.number("clicks")) }

	if record.Link.MaxClicks != nil {
		readClicks()
	} else {
		warnOnError(readClicks)
	}
}

var bcryptHash = regexp.MustCompile(`^\$2[aby]\$\d\d\$[./A-Za-z0-9]{53}$`)

// readRestrictions reads the access restrictions of other services, such as passwords, bans and start times.
func (r *row) readRestrictions(record *Record) {
	l := record.Link
	switch password := strings.ToLower(l.Password); { // some services export only whether a password is set
	case password == "true":
		r.err = cmp.Or(r.err, errors.New("the link has a password, but the file does not contain it"))
	case password == "false":
		l.Password = ""
	case bcryptHash.MatchString(l.Password) && l.Imported.PasswordHash == "":
		l.Imported.PasswordHash = l.Password
		l.Password = ""
	}

	if orZero(r.boolean("banned")) {
		l.Imported.TakedownReason = cmp.Or(l.Imported.TakedownReason, "banned before the import")
	}

	if since := r.time("validSince").AsTime(); since.After(time.Now()) {
		l.Active = new(false)
		record.Warn("links have no start time, so this one is off: switch it on at " + since.Format(time.RFC3339))
	}

	if orZero(r.boolean("hasRedirectRules")) {
		record.Warn("the file does not contain the redirect rules: add them with link update --rule")
	}
}

func orZero[T any](p *T) T { return *cmp.Or(p, new(T)) }

// fail records that the named column has an invalid value, unless an error is already recorded.
func (r *row) fail(name, advice string) {
	r.err = cmp.Or(r.err, fmt.Errorf("%s %.64q: %s", name, r.cells[columnOf(name)], advice))
}

// cell returns the raw value of a column and marks the column as read.
func (r *row) cell(name string) string {
	r.read[columnOf(name)] = true
	return r.cells[columnOf(name)]
}

// text returns the value of a column, which must be valid UTF-8.
func (r *row) text(name string) string {
	text := r.cell(name)
	if !utf8.ValidString(text) {
		r.err = cmp.Or(r.err, fmt.Errorf("%s is not valid UTF-8: save the file in that encoding", name))
	}
	return text
}

// trimmed returns the text of a column without surrounding white space.
func (r *row) trimmed(name string) string { return strings.TrimSpace(r.text(name)) }

func (r *row) number(name string) *uint32 {
	text := r.trimmed(name)
	if text == "" {
		return nil
	}

	n, err := strconv.ParseUint(text, 10, 32)
	if err != nil {
		r.fail(name, "use a whole number from 0 to 4294967295")
		return nil
	}
	return new(uint32(n))
}

func (r *row) boolean(name string) *bool {
	text := r.trimmed(name)
	if text == "" {
		return nil
	}

	b, err := strconv.ParseBool(text)
	if err != nil {
		r.fail(name, "use true or false")
	}
	return &b
}

var timeLayouts = []string{
	time.RFC3339, "2006-01-02T15:04:05Z0700", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly,
	time.DateTime, time.DateTime + "Z07:00", time.DateTime + "Z07", time.DateTime + " Z0700", time.DateTime + " UTC", "2006-01-02 15:04",
}

// time parses a column as a time, or returns nil if it is empty. A time without a zone is in UTC.
func (r *row) time(name string) *timestamppb.Timestamp {
	text := r.trimmed(name)
	if text == "" || text == "0000-00-00 00:00:00" { // MySQL's zero date
		return nil
	}

	for _, layout := range timeLayouts {
		if t, err := time.Parse(layout, text); err == nil && timestamppb.New(t).IsValid() {
			return timestamppb.New(t)
		}
	}

	r.fail(name, "use a time such as 2026-01-31T00:00:00Z")
	return nil
}

// tags parses the tags column: a JSON array, or a list separated by | or, if there is no |, by commas.
func (r *row) tags() []string {
	text := strings.TrimSpace(r.cell("tags"))
	separator := ","

	var array, tags []string
	if strings.HasPrefix(text, "[") && json.Unmarshal([]byte(text), &array) == nil {
		return array
	}

	var named []struct{ Name string } // dub
	if strings.HasPrefix(text, "[") && json.Unmarshal([]byte(text), &named) == nil {
		for _, tag := range named {
			tags = append(tags, tag.Name)
		}
		return tags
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

func (r *row) rules() (rules []*pb.Rule) {
	if text := r.trimmed("rules"); text != "" {
		d := json.NewDecoder(strings.NewReader(text))
		d.DisallowUnknownFields()
		if d.Decode(&rules) != nil || d.More() {
			r.fail("rules", `use JSON such as [{"device":"ios","long_url":"https://example.com"}]`)
		}
	}

	for _, device := range []string{"android", "ios", "desktop"} { // Shlink 3
		if to := r.trimmed("deviceLongUrls." + device); to != "" {
			rules = append(rules, &pb.Rule{Device: device, LongUrl: to})
		}
	}
	return rules
}

// splitShortURL takes the code from the short URL, and also the domain if there is no column for it.
func (r *row) splitShortURL(l *pb.CreateRequest) {
	text := r.trimmed("short_url")
	if !strings.Contains(text, "://") { // Bitly
		text = "https://" + text
	}

	u, err := url.Parse(text)
	if err != nil || u.Host == "" || len(u.Path) < 2 || !utf8.ValidString(u.Host+u.Path) {
		r.fail("short_url", "use a URL such as https://go.example.com/docs")
		return
	}

	if _, isYOURLS := r.cells["ip"]; isYOURLS { // YOURLS has a single domain, and its URLs may have a path prefix
		l.Alias = path.Base(u.Path)
		return
	}

	l.Alias = u.Path[1:]
	if _, ok := r.cells["domain"]; !ok {
		l.Domain = u.Hostname()
	}
}
