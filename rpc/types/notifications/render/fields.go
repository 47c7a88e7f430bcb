package render

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

// Size limits of rendered fields.
const (
	maxTitleRunes     = 1000
	maxURLBytes       = 2048
	maxDataValueBytes = 4096
	maxSoundBytes     = 256
	maxHeaderBytes    = 900 // leaves room for the name on a line of 998 bytes (RFC 5322, section 2.1.1)
)

// field is one Go template in a pb.Content.
type field struct {
	path   string // for errors, such as "push.image"
	source string
	// target names the part of the Output that the field sets. Of several fields with the same target, a message uses the first.
	target string
	// channels lists the channels that use the field. It is nil if all do.
	channels []string
	// inherited is true if the field also applies to translations that have no field with its target.
	inherited bool
	// store validates the rendered text and puts it into the Output. Its error continues a sentence that begins with the path.
	store func(out *Output, text string) error
}

func (f *field) usedBy(channel string) bool {
	return f.channels == nil || slices.Contains(f.channels, channel)
}

// The paths of the fields that need special treatment when they are compiled.
const htmlPath, linkPath = "html", "link"

// fieldsOf returns the fields that are set in c. A channel's own text comes before the general text that it replaces.
func fieldsOf(c *pb.Content) []field {
	push := []string{pb.Push}
	email := []string{pb.Email}
	apps := []string{pb.Push, pb.InApp, pb.Webhook}

	fields := []field{
		{path: "push.title", source: c.Push.GetTitle(), target: "title", channels: push, store: storeTitle},
		{path: "title", source: c.Title, store: storeTitle},
		{path: "push.body", source: c.Push.GetBody(), target: "body", channels: push, store: storeBody},
		{path: "sms", source: c.Sms, target: "body", channels: []string{pb.SMS}, store: storeBody},
		{path: "body", source: c.Body, store: storeBody},
		{path: htmlPath, source: c.Html, channels: email, store: storeHTML},

		{path: linkPath, source: c.Link, channels: apps, inherited: true, store: storeLink},
		{path: "push.image", source: c.Push.GetImage(), channels: push, inherited: true, store: storeImage},
		{path: "push.sound", source: c.Push.GetSound(), channels: push, inherited: true, store: storeSound},
		{path: "push.badge", source: c.Push.GetBadge(), channels: push, inherited: true, store: storeBadge},
		{path: "email.from", source: c.Email.GetFrom(), channels: email, inherited: true, store: storeFrom},
		{path: "email.reply_to", source: c.Email.GetReplyTo(), channels: email, inherited: true, store: storeReplyTo},
	}
	fields = slices.DeleteFunc(fields, func(f field) bool { return f.source == "" })

	for i, entry := range c.Data {
		fields = append(fields, field{
			path: fmt.Sprintf("data[%d].value", i), source: entry.Value, target: "data " + entry.Name,
			channels: apps, inherited: true, store: storeData(entry.Name),
		})
	}
	for i, header := range c.Email.GetHeaders() {
		fields = append(fields, field{
			path: fmt.Sprintf("email.headers[%d].value", i), source: header.Value, target: "header " + strings.ToLower(header.Name),
			channels: email, inherited: true, store: storeHeader(header.Name),
		})
	}

	for i := range fields {
		fields[i].target = cmp.Or(fields[i].target, fields[i].path)
	}
	return fields
}

var errControlCharacter = errors.New("would contain a line break or another control character")

// oneLine trims the space around a text. It returns an error if the rest has a control character or is longer than maxBytes.
func oneLine(text string, maxBytes int) (string, error) {
	text = strings.TrimSpace(text)
	if strings.ContainsFunc(text, unicode.IsControl) {
		return "", errControlCharacter
	}
	return text, checkLength(text, maxBytes)
}

func checkLength(text string, maxBytes int) error {
	if len(text) > maxBytes {
		return fmt.Errorf("would have %d bytes, the maximum is %d", len(text), maxBytes)
	}
	return nil
}

func storeTitle(out *Output, text string) (err error) {
	out.Title, err = oneLine(text, maxOutputBytes)
	if n := utf8.RuneCountInString(out.Title); n > maxTitleRunes {
		return fmt.Errorf("would have %d characters, the maximum is %d", n, maxTitleRunes)
	}
	return err
}

func storeBody(out *Output, text string) error {
	out.Body = text
	return nil
}

func storeHTML(out *Output, text string) error {
	out.HTML = text
	return nil
}

// unsafeScheme matches a link that can run code or read local files. Apps choose the schemes of their deep links freely, so an
// allowlist is not possible.
var unsafeScheme = regexp.MustCompile(`^\s*(?i:javascript|vbscript|livescript|data|blob|file|filesystem|content|jar|about|view-source|intent|search-ms|ms-msdt):`)

var errUnsafeLink = errors.New("must not have a scheme that can run code or read files, such as javascript:, data: or file:")

// linkEscaper encodes the characters that would let a link break out of an HTML attribute, if an app inserts it without escaping.
// Browsers read a backslash as a slash, which would turn the path /\host into a link to that host.
var linkEscaper = strings.NewReplacer(" ", "%20", `"`, "%22", "'", "%27", "<", "%3C", ">", "%3E", "`", "%60", `\`, "%5C")

func storeLink(out *Output, text string) error {
	// Browsers ignore control characters in a scheme, so these must be rejected first.
	link, err := oneLine(text, maxURLBytes)
	if err != nil {
		return err
	}
	if unsafeScheme.MatchString(link) {
		return errUnsafeLink
	}

	if strings.HasPrefix(link, "//") { // in the path /{{.page}}, a variable could otherwise choose the host
		return errors.New("would begin with //, which leads to another host: use a path or a whole URL")
	}

	out.Link = linkEscaper.Replace(link)
	if _, err := url.Parse(out.Link); err != nil {
		return errors.New("would not be a URL or a path: escape its variables with urlquery")
	}
	return nil
}

func storeImage(out *Output, text string) error {
	link, err := oneLine(text, maxURLBytes)
	if err != nil {
		return err
	}

	out.Image = linkEscaper.Replace(link)
	if out.Image != "" && !isWebURL(out.Image) {
		return errors.New("must be an http or https URL")
	}
	return nil
}

func isWebURL(text string) bool {
	u, err := url.Parse(text)
	return err == nil && (u.Scheme == "http" || u.Scheme == "https") && u.Host != ""
}

func storeSound(out *Output, text string) (err error) {
	out.Sound, err = oneLine(text, maxSoundBytes)
	return err
}

func storeBadge(out *Output, text string) error {
	text = strings.TrimSpace(text)
	if text == "" {
		return nil
	}

	count, err := strconv.ParseUint(text, 10, 31) // FCM's field is an int32
	if err != nil {
		return errors.New("must be a whole number that is not negative")
	}
	out.Badge = new(uint32(count))
	return nil
}

func storeFrom(out *Output, text string) (err error) {
	out.From, err = channel.ParseMailbox(text)
	return err
}

func storeReplyTo(out *Output, text string) error {
	mailbox, err := oneLine(text, maxHeaderBytes)
	if err != nil {
		return err
	}

	if mailbox != "" {
		out.ReplyTo, err = channel.ParseMailbox(mailbox)
	}
	return err
}

func storeData(name string) func(*Output, string) error {
	return func(out *Output, text string) error {
		if out.Data == nil {
			out.Data = make(map[string]string)
		}
		out.Data[name] = text
		return checkLength(text, maxDataValueBytes)
	}
}

func storeHeader(name string) func(*Output, string) error {
	return func(out *Output, text string) error {
		value, err := oneLine(text, maxHeaderBytes)
		if err != nil {
			return err
		}
		if value == "" {
			return nil
		}

		if out.Headers == nil {
			out.Headers = make(map[string]string)
		}
		out.Headers[name] = value
		return nil
	}
}
