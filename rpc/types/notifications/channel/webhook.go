package channel

import (
	"context"
	"encoding/hex"
	"errors"
	"net/http"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

type webhookTransport struct {
	sender   *webhook.Sender
	endpoint webhook.Endpoint
}

func openWebhook(p *pb.Provider, sender *webhook.Sender) (Transport, error) {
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
	return &webhookTransport{sender, webhook.Endpoint{Name: p.Name, URL: p.Url, Key: func() ([]byte, error) { return key, nil }}}, nil
}

// Close implements Transport. The connections belong to the sender.
func (*webhookTransport) Close() {}

// Fits implements Transport.
func (*webhookTransport) Fits(*Message) bool { return true }

// Send implements Transport.
func (t *webhookTransport) Send(ctx context.Context, m *Message) Result {
	if !time.Now().Before(m.Expires) {
		return expiredResult()
	}

	body := marshal(struct {
		JobID  string            `json:"job_id"`
		UserID string            `json:"user_id"`
		Title  string            `json:"title"`
		Body   string            `json:"body"`
		Link   string            `json:"link,omitempty"`
		Data   map[string]string `json:"data,omitempty"`
	}{m.JobID, m.UserID, m.Title, m.Body, m.Link, m.Data})

	resp, err := t.sender.Post(ctx, t.endpoint, webhook.Message{ID: "msg_" + hex.EncodeToString(m.ID[:]), Body: body})
	return resultOf(resp, err, func(resp webhook.Response, result *Result) {
		if resp.Status == http.StatusForbidden { // the receiver may reject only this user
			result.Outcome = Rejected
		}
	})
}
