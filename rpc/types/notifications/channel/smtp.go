package channel

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	netmail "net/mail"
	"net/textproto"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/wneessen/go-mail/smtp"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	// commandTimeout limits each step of an SMTP session before the end of the mail data. It can be short: until the dot that ends the
	// mail data is sent, it is safe to give up and try another relay.
	commandTimeout = 15 * time.Second
	// endOfDataTimeout limits the wait for the reply to the final dot. It is long, because a retry after this timeout can deliver the mail
	// twice (RFC 5321, section 4.5.3.2.6).
	endOfDataTimeout = 10 * time.Minute
	// idleTimeout is how long an idle connection is kept for reuse.
	idleTimeout = 5 * time.Second
	// maxReplyBytes is the maximum number of bytes that a relay may send in reply to one mail.
	maxReplyBytes = 64 << 10
)

// The TLS modes of a relay.
const tlsOff, tlsStart, tlsImplicit = "off", "starttls", "implicit"

// relay is the Transport for an SMTP relay. It keeps a pool of idle sessions.
type relay struct {
	dial           webhook.Dialer
	host, address  string
	tls            string
	user, password string
	from           *netmail.Address

	mu     sync.Mutex
	idle   []*session
	closed bool
}

// session is an SMTP connection that has completed the greeting and login, and is ready to send a mail.
type session struct {
	conn   *limitedConn
	client *smtp.Client
	expiry *time.Timer // closes the session after idleTimeout in the pool
}

// limitedConn is a connection whose reads fail after a limited number of bytes, so that an endless reply cannot exhaust the node's memory.
type limitedConn struct {
	net.Conn
	remainingBytes int // the number of bytes that may still be read
}

func (c *limitedConn) Read(b []byte) (int, error) {
	if c.remainingBytes <= 0 {
		return 0, errors.New("the reply is too long")
	}
	n, err := c.Conn.Read(b)
	c.remainingBytes -= n
	return n, err
}

func openSMTP(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	u, err := url.Parse(p.Url)
	if err != nil || (u.Scheme != "smtp" && u.Scheme != "smtps") || u.Hostname() == "" || strings.Trim(u.Path, "/") != "" {
		return nil, errors.New("url must have the form smtp://USER@HOST:587 or smtps://USER@HOST:465")
	}

	if _, has := u.User.Password(); has {
		return nil, errors.New("url must not have a password: put it into secret")
	}

	t := &relay{dial: dial, host: u.Hostname(), tls: tlsStart, user: u.User.Username(), password: p.Secret}
	if dial == nil {
		t.dial = new(net.Dialer).DialContext
	}

	port := "587"
	if u.Scheme == "smtps" {
		t.tls = tlsImplicit
		port = "465"
	}

	t.address = net.JoinHostPort(t.host, cmp.Or(u.Port(), port))
	switch {
	case u.RawQuery == "tls=off" && u.Scheme == "smtp":
		t.tls = tlsOff
	case u.RawQuery != "":
		return nil, errors.New("the only parameter of url is tls=off, for smtp://")
	}

	if (t.user == "") != (t.password == "") {
		return nil, errors.New("set both a user in url and a password in secret, or neither")
	}
	if t.from, err = netmail.ParseAddress(p.From); err == nil {
		t.from.Address, err = MailAddress(t.from.Address)
	}
	if err != nil {
		return nil, errors.New(`from must be an address such as "Shop <shop@example.com>"`)
	}

	return t, nil
}

// Fits implements Transport.
func (*relay) Fits(*Message) bool { return true }

// Send implements Transport.
func (t *relay) Send(ctx context.Context, m *Message) Result {
	to, err := MailAddress(m.Address)
	if err != nil {
		return resultf(Rejected, "the address: %v", err).withScope(ScopeLocal)
	}

	text, err := compose(t.from, to, m)
	if err != nil {
		return resultf(Rejected, "compose the mail: %v", err).withScope(ScopeLocal)
	}

	if s := t.takeIdle(); s != nil {
		if result, stale := t.transfer(ctx, s, to, text, m.Expires); !stale {
			return result
		}
	}

	s, failure := t.connect(ctx)
	if s == nil {
		return failure.withScope(ScopeProvider)
	}

	result, _ := t.transfer(ctx, s, to, text, m.Expires)
	return result
}

// connect returns a new session, or nil and a Result that describes the failure.
func (t *relay) connect(ctx context.Context) (*session, Result) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()

	raw, err := t.dial(ctx, "tcp", t.address)
	if err != nil {
		return nil, resultf(Retry, "cannot connect: %v", err)
	}
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()

	s := &session{conn: &limitedConn{raw, maxReplyBytes}}
	if err := t.greet(s); err != nil {
		_ = raw.Close()
		return nil, resultf(Retry, "cannot begin a session: %v", err)
	}

	if err := t.logIn(s.client); err != nil {
		_ = raw.Close()
		if code, _ := replyOf(err); code >= 500 {
			return nil, resultf(Denied, "cannot log in: %v", err)
		}
		return nil, resultf(Retry, "cannot log in: %v", err)
	}
	return s, Result{}
}

// greet reads the relay's greeting, sends EHLO and sets up TLS.
func (t *relay) greet(s *session) (err error) {
	config := &tls.Config{ServerName: t.host, MinVersion: tls.VersionTLS12}
	var conn net.Conn = s.conn
	if t.tls == tlsImplicit {
		conn = tls.Client(conn, config)
	}

	if s.client, err = smtp.NewClient(conn, t.host); err != nil {
		return err
	}
	if err := s.client.Hello(t.from.Address[strings.LastIndexByte(t.from.Address, '@')+1:]); err != nil || t.tls != tlsStart {
		return err
	}
	if offered, _ := s.client.Extension("STARTTLS"); !offered {
		return errors.New("the relay does not offer STARTTLS: add ?tls=off to its url if the network is safe")
	}

	return s.client.StartTLS(config)
}

func (t *relay) logIn(client *smtp.Client) error {
	if t.user == "" {
		return nil
	}

	_, offered := client.Extension("AUTH")
	mechanisms := strings.Fields(strings.ToUpper(offered))
	unencrypted := t.tls == tlsOff
	if slices.Contains(mechanisms, "LOGIN") && !slices.Contains(mechanisms, "PLAIN") {
		return client.Auth(smtp.LoginAuth(t.user, t.password, t.host, unencrypted))
	}
	return client.Auth(smtp.PlainAuth("", t.user, t.password, t.host, unencrypted))
}

// transfer sends a mail, and then returns the session to the idle pool or closes it. stale reports that the session was no
// longer usable.
func (t *relay) transfer(ctx context.Context, s *session, to string, text []byte, expires time.Time) (result Result, stale bool) {
	stop := context.AfterFunc(ctx, func() { _ = s.conn.Close() })
	defer func() {
		if stop() && result.Outcome == Sent {
			t.putIdle(s)
		} else {
			_ = s.conn.Close()
		}
	}()

	s.conn.remainingBytes = maxReplyBytes
	_ = s.conn.SetDeadline(time.Now().Add(commandTimeout)) // if this fails, so does the next command

	isASCII := !strings.ContainsFunc(t.from.Address+to, func(r rune) bool { return r >= utf8.RuneSelf })
	if offered, _ := s.client.Extension("SMTPUTF8"); !offered && !isASCII {
		return resultf(Rejected, "the address needs SMTPUTF8, which the relay does not offer").withScope(ScopeLocal), false
	}

	s.client.SkipSMTPUTF8(isASCII) // otherwise the relay could not forward the mail to a server without SMTPUTF8
	if err := s.client.Mail("<" + t.from.Address + ">"); err != nil {
		// The relay has not seen the recipient or the message, so even a permanent error is about the account, the sender or
		// the session: some relays limit the mails per session.
		return failure("MAIL FROM", err, Retry), true
	}

	if err := s.client.Rcpt("<" + to + ">"); err != nil {
		return recipientFailure(err), false
	}

	w, err := s.client.Data()
	if err != nil {
		return failure("DATA", err, Rejected), false
	}

	_ = s.conn.SetDeadline(time.Now().Add(commandTimeout))
	if _, err := w.Write(text); err != nil {
		return failure("DATA", err, Rejected), false
	}
	if !time.Now().Before(expires) { // closing the connection before the dot discards the mail
		return expiredResult(), false
	}

	_ = s.conn.SetDeadline(time.Now().Add(endOfDataTimeout))
	if err := w.Close(); err != nil {
		if code, _ := replyOf(err); code < 400 {
			return resultf(Unknown, "no response to the end of the message: %v", err), false
		}
		return failure("end of the mail", err, Rejected), false
	}
	return Result{Outcome: Sent}, false
}

// replyOf returns the SMTP reply in an error. The code is 0 if the relay did not respond.
func replyOf(err error) (code int, text string) {
	if reply, ok := errors.AsType[*textproto.Error](err); ok {
		return reply.Code, reply.Msg
	}
	return 0, ""
}

// failure classifies the error of an SMTP command. permanent is the default outcome for a 5xx reply.
func failure(command string, err error, permanent Outcome) Result {
	code, text := replyOf(err)
	if code == 0 {
		return resultf(Retry, "%s: %v", command, err)
	}

	const authRequired = 530
	result := resultf(permanent, "%s: %d %s", command, code, text)
	result.Code = code
	switch {
	case code == authRequired:
		result.Outcome = Denied
	case code < 500, relayFault.MatchString(text):
		result.Outcome = Retry
	}
	return result
}

// relayFault matches the enhanced status codes that are about the relay or the account, and not about a message: a bad sender address,
// a system that accepts no mail, and congestion, which is how relays report an exceeded quota (RFC 3463).
var relayFault = regexp.MustCompile(`^5\.(1\.7|1\.8|3\.2|4\.5)\b`)

// noMailbox matches the enhanced status codes for an address that does not exist (RFC 3463, RFC 7505).
var noMailbox = regexp.MustCompile(`^5\.1\.(1|6|10)\b`)

// recipientFailure classifies the error of RCPT TO.
func recipientFailure(err error) Result {
	result := failure("RCPT TO", err, Rejected)
	if _, text := replyOf(err); result.Outcome == Rejected && noMailbox.MatchString(text) {
		result.Outcome = Gone
	}
	return result
}

// takeIdle removes and returns the most recently used idle session, or nil. It skips sessions whose idle timer has already fired.
func (t *relay) takeIdle() *session {
	t.mu.Lock()
	defer t.mu.Unlock()

	for len(t.idle) > 0 {
		s := t.idle[len(t.idle)-1]
		t.idle = t.idle[:len(t.idle)-1]
		if s.expiry.Stop() {
			return s
		}
	}
	return nil
}

func (t *relay) putIdle(s *session) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.closed {
		_ = s.conn.Close()
		return
	}

	t.idle = append(t.idle, s)
	s.expiry = time.AfterFunc(idleTimeout, func() {
		t.mu.Lock()
		t.idle = slices.DeleteFunc(t.idle, func(other *session) bool { return other == s })
		t.mu.Unlock()
		_ = s.conn.SetDeadline(time.Now().Add(time.Second))
		_ = s.client.Quit() // best effort
		_ = s.conn.Close()
	})
}

// Close implements Transport.
func (t *relay) Close() {
	t.mu.Lock()
	t.closed = true
	t.mu.Unlock()
	for s := t.takeIdle(); s != nil; s = t.takeIdle() {
		_ = s.conn.Close()
	}
}
