package leader

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	// deliveryTimeout limits one delivery attempt. It is short, so that term.process has time left to store the outcome.
	deliveryTimeout = 5 * time.Second
	// maxRetryAge is how long an event is retried before it is dropped.
	maxRetryAge = 3 * 24 * time.Hour
	// urgentAge is the age up to which an event is urgent for the circuit breaker.
	urgentAge = time.Minute
)

var errTimeout = fmt.Errorf("the receiver did not respond within %v", deliveryTimeout)

// event is the JSON body of a webhook request.
type event struct {
	Type      string    `json:"type"`
	Timestamp time.Time `json:"timestamp"`
	Data      eventData `json:"data"`
}

type eventData struct {
	FileID string `json:"file_id"`
	Space  string `json:"space"`
	// Reason says why the file was rejected. Only file.refused has it.
	Reason string `json:"reason,omitempty"`
	// URLs lists the URL of the file's content, followed by the URL of each derived file.
	URLs []string `json:"urls"`
}

// deliverEvent delivers the file's pending webhook event. It returns true if the event was delivered or dropped, and false if it must be
// retried.
func (t *term) deliverEvent(ctx context.Context, settings *pb.FileSpace, f *state.File) (done bool) {
	ctx, cancel := context.WithTimeoutCause(ctx, deliveryTimeout, errTimeout)
	defer cancel()

	// After a restore, deliveries are held until an operator resumes them, and the operator may discard the older events.
	dropBefore, err := serve.AwaitDeliveries(ctx, t.node, pb.TypeID)
	if err != nil {
		return false
	}
	if f.NoticeSince < int64(dropBefore) {
		t.webhookOutcomes.WithLabelValues("dropped").Inc()
		return true
	}

	// The space may have changed during the wait.
	endpoint := t.spaces.Webhook(f.Space)
	if endpoint.URL == "" || t.spaces.Of(f.Space).WebhookPaused {
		return false
	}

	// An event that is due to be dropped always gets its last attempt, so that the backlog of a dead webhook expires.
	age := time.Duration(int64(t.replica.Now())-f.NoticeSince) * time.Millisecond
	if age < maxRetryAge && t.spaces.Webhooks.Admit(endpoint, age < urgentAge) > 0 {
		return false
	}

	switch _, err := t.spaces.Webhooks.Send(ctx, endpoint, t.message(settings, f)); {
	case err == nil:
		t.webhookOutcomes.WithLabelValues("sent").Inc()
	case age < maxRetryAge:
		t.webhookOutcomes.WithLabelValues("failed").Inc()
		return false
	default:
		t.webhookOutcomes.WithLabelValues("dropped").Inc()
		t.log.Warn("the webhook of a space has failed for days; an event is dropped", "space", f.Space, "error", err)
	}
	return true
}

// message returns the file's pending event.
func (t *term) message(settings *pb.FileSpace, f *state.File) webhook.Message {
	data := eventData{FileID: hex.EncodeToString(f.Id), Space: f.Space, URLs: []string{t.signer.ContentURL(settings, f.Id, "")}}
	for _, d := range f.Derived {
		data.URLs = append(data.URLs, t.signer.ContentURL(settings, f.Id, d.Name))
	}

	if f.Notice == pb.EventRefused {
		data.Reason = f.Reason
	}

	// Receivers deduplicate by id, and a rerun can repeat an event type.
	id := data.FileID + "-" + f.Notice[len("file."):]
	if f.NoticeCount > 1 {
		id += fmt.Sprint("-", f.NoticeCount)
	}

	body, _ := json.Marshal(event{f.Notice, time.UnixMilli(f.NoticeSince).UTC(), data}) // cannot fail with these types
	return webhook.Message{ID: id, Body: body}
}
