package channel

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/hex"
	"errors"
	netmail "net/mail"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/wneessen/go-mail"
	"golang.org/x/net/idna"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// maxAddressBytes is the maximum length of an SMTP path without its brackets (RFC 5321, section 4.5.3.1.3).
const maxAddressBytes = 254

// MailAddress checks an address such as ann@example.com, and returns it with its domain in ASCII.
func MailAddress(address string) (string, error) {
	parsed, err := netmail.ParseAddress(address)
	if err != nil || parsed.Address != address {
		return "", errors.New("use a plain address such as ann@example.com")
	}

	at := strings.LastIndexByte(address, '@')
	domain, err := idna.Lookup.ToASCII(address[at+1:])
	if err != nil || at+1+len(domain) > maxAddressBytes {
		return "", errors.New("its domain is not valid, or it is too long")
	}
	return address[:at+1] + domain, nil
}

// SenderDomain returns the ASCII domain of the address from which an SMTP provider sends a message.
func SenderDomain(p *pb.Provider, m *Message) string {
	address := p.From
	if m.From != nil {
		address = m.From.Address
	} else if parsed, err := netmail.ParseAddress(address); err == nil {
		address = parsed.Address
	}

	ascii, _ := MailAddress(address) // validated when it was stored
	return ascii[strings.LastIndexByte(ascii, '@')+1:]
}

// compose encodes a message as a MIME mail. Both addresses must have been validated by MailAddress.
func compose(from *netmail.Address, to string, m *Message) ([]byte, error) {
	msg := mail.NewMsg(mail.WithNoDefaultUserAgent())
	if err := errors.Join(msg.From(cmp.Or(m.From, from).String()), msg.To(to)); err != nil {
		return nil, err
	}

	// The default has a fixed domain, so that it is the same if the mail is retried through another provider.
	msg.SetMessageIDWithValue(cmp.Or(strings.Trim(m.MessageID, "<>"), hex.EncodeToString(m.ID[:])+"@holdfast.invalid"))
	msg.SetGenHeaderPreformatted(mail.HeaderSubject, encodeHeader(m.Title))
	msg.SetGenHeader("Auto-Submitted", "auto-generated") // suppresses out-of-office replies (RFC 3834)
	if m.Unsubscribe != "" {
		msg.SetGenHeaderPreformatted(mail.HeaderListUnsubscribe, "<"+m.Unsubscribe+">")
		msg.SetGenHeaderPreformatted(mail.HeaderListUnsubscribePost, "List-Unsubscribe=One-Click")
	}

	if m.ReplyTo != nil {
		msg.SetGenHeaderPreformatted("Reply-To", m.ReplyTo.String())
	}
	for name, value := range m.Headers {
		msg.SetGenHeaderPreformatted(mail.Header(name), encodeCustomHeader(value))
	}

	plain := lineBreaks.Replace(m.Body)
	html := lineBreaks.Replace(m.HTML)
	switch {
	case html == "":
		msg.SetBodyString(mail.TypeTextPlain, plain)
	case plain == "":
		msg.SetBodyString(mail.TypeTextHTML, html)
	default:
		msg.SetBodyString(mail.TypeTextPlain, plain)
		msg.AddAlternativeString(mail.TypeTextHTML, html)
	}

	var text bytes.Buffer
	_, err := msg.WriteTo(&text)

	// go-mail moves a long id to a line of its own, which not every parser of bounces handles.
	return bytes.Replace(text.Bytes(), []byte("Message-ID:\r\n <"), []byte("Message-ID: <"), 1), err
}

// lineBreaks converts all line breaks to CRLF. After a bare CR and a non-ASCII character, Go's quoted-printable encoder would drop the
// next line break.
var lineBreaks = strings.NewReplacer("\r\n", "\r\n", "\r", "\r\n", "\n", "\r\n")

// bracketedSuffix matches the identifier or URL at the end of a header such as List-Id.
var bracketedSuffix = regexp.MustCompile(`(^| )<[!-;=?-~]+>$`)

// encodeCustomHeader is like encodeHeader, but leaves a final <…> as it is. Receivers parse that part without decoding it (RFC 2047,
// section 5).
func encodeCustomHeader(value string) string {
	suffix := bracketedSuffix.FindString(value)
	return encodeHeader(strings.TrimSuffix(value, suffix)) + suffix
}

// encodeHeader encodes a value so that every mail client decodes it unchanged. go-mail's own encoding is not enough: it does not wrap a
// word that is too long for a header line, or escape a value that looks like an RFC 2047 encoded word.
func encodeHeader(value string) string {
	const maxPlain, wordBytes = 900, 39 // 39 bytes encode to a word that fits on the "Subject: " line (RFC 2047, section 2)
	isPlain := !strings.ContainsFunc(value, func(r rune) bool { return r > '~' }) && !strings.Contains(value, "=?")
	if isPlain && len(value) <= maxPlain {
		return value
	}

	var words []string
	for value != "" {
		end := min(len(value), wordBytes)
		for end < len(value) && !utf8.RuneStart(value[end]) {
			end--
		}
		words = append(words, "=?UTF-8?B?"+base64.StdEncoding.EncodeToString([]byte(value[:end]))+"?=")
		value = value[end:]
	}

	return strings.Join(words, "\r\n ")
}
