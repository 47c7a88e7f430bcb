package channel

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// tokenRenewInterval is the age at which a provider token is replaced. Apple rejects renewals less than 20 minutes apart, and
// tokens older than 60 minutes.
const tokenRenewInterval = 40 * time.Minute

// apns is the Transport for the Apple Push Notification service.
type apns struct {
	httpTransport
	url, topic  string
	team, keyID string
	key         *ecdsa.PrivateKey

	mu     sync.Mutex
	token  string
	issued time.Time
}

func openAPNs(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	var secret struct {
		Team  string `json:"team_id"`
		KeyID string `json:"key_id"`
		Key   string `json:"private_key"`
	}
	if json.Unmarshal([]byte(p.Secret), &secret) != nil || secret.Team == "" || secret.KeyID == "" {
		return nil, errors.New("secret must be JSON with team_id, key_id and private_key, which is the text of the .p8 file")
	}

	key, isEC := parsePrivateKey(secret.Key).(*ecdsa.PrivateKey)
	if !isEC || key.Curve != elliptic.P256() {
		return nil, errors.New("private_key in secret must be a P-256 key in PEM, as in the .p8 file")
	}
	if p.From == "" {
		return nil, errors.New("from must be the bundle id of the app, such as com.example.shop")
	}

	base, err := baseURL(p.Url, "https://api.push.apple.com")
	if err != nil {
		return nil, err
	}
	return &apns{httpTransport: httpTransport{webhook.NewHTTP2Client(dial)}, url: base, topic: p.From, team: secret.Team, keyID: secret.KeyID, key: key}, nil
}

// providerToken returns the cached JWT that authenticates requests, renewing it when needed.
func (t *apns) providerToken() (string, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Strip the monotonic clock reading, so that the age includes any time for which the machine was suspended.
	now := time.Now().Round(0)
	if t.token != "" && now.Sub(t.issued).Abs() < tokenRenewInterval {
		return t.token, nil
	}

	token, err := signJWT(t.key, t.keyID, map[string]any{"iss": t.team, "iat": now.Unix()})
	t.token = token
	t.issued = now
	return token, err
}

// Fits implements Transport.
func (*apns) Fits(m *Message) bool { return len(apnsPayload(m)) <= maxPushBytes }

// Send implements Transport.
func (t *apns) Send(ctx context.Context, m *Message) Result {
	token, err := t.providerToken()
	if err != nil {
		return resultf(Retry, "sign the request: %v", err)
	}

	priority := "10"
	if m.Priority <= 2 {
		priority = "5" // lets the device delay delivery to save power
	}

	id := m.ID
	header := http.Header{
		"Authorization": {"bearer " + token}, "Content-Type": {"application/json"},
		"Apns-Topic": {t.topic}, "Apns-Push-Type": {"alert"}, "Apns-Priority": {priority}, "Apns-Expiration": {strconv.FormatInt(m.Expires.Unix(), 10)},
		"Apns-Id": {fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])}, "Apns-Collapse-Id": {hex.EncodeToString(id[:])},
	}
	return t.post(ctx, m, t.url+"/3/device/"+url.PathEscape(m.Address), header, apnsPayload(m), classifyAPNs)
}

func classifyAPNs(resp webhook.Response, result *Result) {
	var body struct {
		Reason    string
		Timestamp int64
	}

	_ = json.Unmarshal(resp.Body, &body) // if the body has no reason, the HTTP status determines the outcome
	result.appendDetail(body.Reason)

	// BadDeviceToken and DeviceTokenNotForTopic stay Rejected: a valid token gets them if the environment or the bundle id is wrong.
	isTokenInactive := body.Reason == "Unregistered" || body.Reason == "ExpiredToken"
	switch {
	case resp.Status == http.StatusGone && isTokenInactive:
		result.Outcome = Gone
		if body.Timestamp != 0 {
			result.GoneSince = time.UnixMilli(body.Timestamp)
		}
	case body.Reason == "TooManyRequests": // APNs throttles per device token
		result.Scope = ScopeAddress
	case resp.Status == http.StatusNotFound, body.Reason == "TopicDisallowed", body.Reason == "BadTopic": // the URL or the bundle id is wrong
		result.Outcome = Retry
	}
}
