package notifications

import (
	"cmp"
	"context"
	"fmt"
	"html/template"
	"net/http"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
)

// unsubscribePage asks the user to confirm. Virus scanners follow the links in e-mails, so a GET alone must not unsubscribe the user.
var unsubscribePage = template.Must(template.New("").Parse(`<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>Unsubscribe</title>
<main>
{{if .Done}}<h1>You are unsubscribed</h1>
<p>You will get no more messages about “{{.Category}}” by {{.Channel}}, apart from essential ones such as security notices.</p>
{{else}}<h1>Unsubscribe</h1>
<form method="post">
<p>Stop the messages about “{{.Category}}” by {{.Channel}}?</p>
<button name="List-Unsubscribe" value="One-Click">Unsubscribe</button>
</form>
{{end}}</main>
`))

func writeUnsubscribePage(w http.ResponseWriter, o tickets.OptOut, done bool) error {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; form-action 'self'; frame-ancestors 'none'")
	w.Header().Set("Referrer-Policy", "no-referrer")
	return unsubscribePage.Execute(w, map[string]any{"Category": o.Category, "Channel": o.Channel, "Done": done})
}

func (s *service) showUnsubscribe(w http.ResponseWriter, r *http.Request) error {
	o, err := s.tickets.OptOutOf(r)
	if err != nil {
		return err
	}
	return writeUnsubscribePage(w, o, false)
}

// unsubscribe handles both the confirmation form and RFC 8058 one-click requests.
func (s *service) unsubscribe(w http.ResponseWriter, r *http.Request) error {
	optOut, err := s.tickets.OptOutOf(r)
	if err != nil {
		return err
	}

	disabled := &pb.Preference{Category: optOut.Category, Channel: optOut.Channel, Enabled: new(false)}
	command := &state.PutPreferences{User: optOut.User, Preferences: []*pb.Preference{disabled}, OptOut: true}
	if err := s.executeOnce(r.Context(), machine.OpPutPreferences, command); err != nil {
		return err
	}
	return writeUnsubscribePage(w, optOut, true)
}

// executeOnce executes the command of an HTTP request, once for its idempotency key if it has one.
func (s *service) executeOnce(ctx context.Context, op uint8, command proto.Message) error {
	_, err := serve.Once(ctx, s.table, command, func(ctx context.Context) (*pb.Accepted, error) {
		_, err := shards.Next[state.Empty](ctx, shards.Begin(ctx, s.node), op, command)
		return &pb.Accepted{}, err
	})
	return err
}

// clickTimeout limits how long the redirect is delayed while the click is recorded.
const clickTimeout = time.Second

// click records a click on a tracked link and redirects to its target. A HEAD request does not count as a click.
func (s *service) click(w http.ResponseWriter, r *http.Request) error {
	d, target, err := s.tickets.ClickOf(r)
	if err != nil {
		return err
	}

	if r.Method == http.MethodGet {
		ctx, cancel := context.WithTimeout(r.Context(), clickTimeout)
		defer cancel()
		receipt := &state.Receipt{User: d.User, Id: d.Notification, Channel: d.Channel, Type: state.Receipt_CLICKED}

		// Ignore errors: the link must work during an outage, and after its notification has been deleted.
		_, _ = shards.Do[state.Empty](ctx, s.node, machine.OpReceipt, receipt)
	}

	w.Header().Set("Referrer-Policy", "no-referrer")
	http.Redirect(w, r, target, http.StatusFound)
	return nil
}

// twilioReceipts maps Twilio's message and call statuses to receipt types. Any other status means that Twilio has accepted the
// request.
var twilioReceipts = map[string]state.Receipt_Type{
	"delivered": state.Receipt_DELIVERED, "completed": state.Receipt_DELIVERED, "read": state.Receipt_READ,
	"undelivered": state.Receipt_UNDELIVERED, "failed": state.Receipt_UNDELIVERED, "canceled": state.Receipt_UNDELIVERED,
	"busy": state.Receipt_UNDELIVERED, "no-answer": state.Receipt_UNDELIVERED,
}

// callback handles a Twilio status callback. Both the ticket in the URL and Twilio's signature must be valid.
func (s *service) callback(w http.ResponseWriter, r *http.Request) error {
	c, link, err := s.tickets.CallbackOf(r)
	if err != nil {
		return err
	}

	if err := r.ParseForm(); err != nil {
		return serve.Invalidf("the body is not a form: %v", err)
	}
	if err := s.providers.Await(r.Context(), c.Provider); err != nil {
		return err
	}

	p := s.providers.Named(c.Provider)
	if p == nil || !channel.SignedByTwilio(p.Config.Secret, link, r.PostForm, r.Header.Get("X-Twilio-Signature")) {
		return serve.Errorf(serve.PermissionDenied, "X-Twilio-Signature is missing or wrong")
	}

	status := cmp.Or(r.PostForm.Get("MessageStatus"), r.PostForm.Get("CallStatus"))
	code := r.PostForm.Get("ErrorCode")
	receipt := &state.Receipt{
		User: c.User, Id: c.Notification, Channel: c.Channel, Attempt: c.Attempt, Type: twilioReceipts[status],
		Detail: strings.ToValidUTF8(strings.TrimSpace(fmt.Sprintf("%.20s %.10s", status, code)), ""),
	}
	if err := s.recordCallback(r.Context(), receipt, code); err != nil {
		return err
	}

	w.WriteHeader(http.StatusNoContent)
	return nil
}
