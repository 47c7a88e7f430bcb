package clients

import (
	"errors"
	"html"
	"io"
	"mime/quotedprintable"
	"net"
	"net/mail"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/emersion/go-smtp"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// lastMail is an SMTP session that keeps the decoded body of the last mail.
type lastMail struct{ body atomic.Pointer[string] }

func (*lastMail) Mail(string, *smtp.MailOptions) error { return nil }
func (*lastMail) Rcpt(string, *smtp.RcptOptions) error { return nil }
func (*lastMail) Reset()                               {}
func (*lastMail) Logout() error                        { return nil }

func (m *lastMail) Data(r io.Reader) error {
	message, err := mail.ReadMessage(r)
	if err != nil {
		return err
	}

	body, err := io.ReadAll(quotedprintable.NewReader(message.Body))
	m.body.Store(new(strings.ReplaceAll(string(body), "\r\n", "\n")))
	return err
}

func compileMJML(t *testing.T) string {
	testenv.RequireBinary(t, "npm")
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS("testdata/mjml")))
	run(t, dir, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")
	run(t, dir, "node", "node_modules/mjml/bin/mjml", "order.mjml", "--output", "order.html")

	compiled, err := os.ReadFile(filepath.Join(dir, "order.html"))
	must(t, err)
	return string(compiled)
}

func TestMailCompiledByMJMLArrivesAsWritten(t *testing.T) {
	type object = map[string]any
	source := compileMJML(t)
	holdfast := startCluster(t)[0]

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	received := &lastMail{}
	relay := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return received, nil }))
	go func() { _ = relay.Serve(listener) }()
	t.Cleanup(func() { _ = relay.Close() })

	provider := object{"kind": "smtp", "url": "smtp://" + listener.Addr().String() + "?tls=off", "from": "shop@example.com"}
	must(t, holdfast.call("PUT", "/api/v1/notification-providers/mail", provider, new(object)))
	must(t, holdfast.call("PUT", "/api/v1/users/ann/profile", object{"email": "ann@example.com"}, new(object)))
	template := object{"channels": []string{"email"}, "content": []object{{"title": "Order", "html": source}}}
	must(t, holdfast.call("PUT", "/api/v1/templates/order", template, new(object)))

	const name, url = "Zoë <![endif]--> & Co", "https://example.com/orders/1"
	send := object{"template_id": "order", "user_ids": []string{"ann"}, "variables": object{"name": name, "url": url}}
	must(t, holdfast.call("POST", "/api/v1/notifications/send", send, new(object)))
	eventually(t, "the mail", func() error {
		if received.body.Load() == nil {
			return errors.New("the relay has no mail")
		}
		return nil
	})

	want := strings.NewReplacer("{{.name}}", html.EscapeString(name), "{{.url}}", url).Replace(source)
	if got := *received.body.Load(); strings.TrimSpace(got) != strings.TrimSpace(want) {
		t.Errorf("got this HTML:\n%s\nwant:\n%s", got, want)
	}
}
