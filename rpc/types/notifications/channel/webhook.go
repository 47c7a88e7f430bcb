package channel

import (
	"context"
	"encoding/hex"
	"errors"
	"net/http"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

type webhookTransport struct {
	httpTransport
	url string
	key []byte
}

func openWebhook(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	if p.From != "" {
		return nil, errors.New("a webhook has no from")
	}
	if err := webhook.CheckURL(p.Url); err != nil {
		return nil, err
	}

	key, err := webhook.ParseSecret(p.Secret)
	if err != nil {
		return nil, err
	}
	return &webhookTransport{httpTransport{webhook.NewClient(dial)}, p.Url, key}, nil
}

// Fits implements Transport.
func (*webhookTransport) Fits(*Message) bool { return true }

// Send implements Transport.
func (t *webhookTransport) Send(ctx context.Context, m *Message) Result {
	body := marshal(struct {
		JobID  string `json:"job_id"`
		UserID string `json:"user_id"`
		Title  string `json:"title"`
		Body   string `json:"body"`
	}{m.JobID, m.UserID, m.Title, m.Body})

	header := webhook.SignatureHeaders(t.key, "msg_"+hex.EncodeToString(m.ID[:]), body)
	return t.post(ctx, m, t.url, header, body, func(resp webhook.Response, result *Result) {
		result.Outcome = outcomeForStatus(resp.Status)
		// The URL may be wrong, or the receiver may reject only this user. Neither should open the circuit breaker.
		if resp.Status < http.StatusBadRequest || resp.Status == http.StatusForbidden || resp.Status == http.StatusNotFound {
			result.Outcome = Declined
		}
	})
}
