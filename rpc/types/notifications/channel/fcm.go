package channel

import (
	"cmp"
	"context"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/jwt"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// maxPushBytes is the maximum payload size for FCM and APNs, in bytes.
const maxPushBytes = 4096

// tokenTimeout limits a request for an access token. tokenRetryDelay is the backoff after such a request fails.
const tokenTimeout, tokenRetryDelay = 4 * time.Second, time.Second

// fcm is the Transport for Firebase Cloud Messaging.
type fcm struct {
	httpTransport
	url     string
	account jwt.Config

	lock     chan struct{} // a mutex that guards the fields below
	token    *oauth2.Token
	failure  error // the error of the last token request
	failedAt time.Time
}

func openFCM(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	var account struct {
		Project  string `json:"project_id"`
		Email    string `json:"client_email"`
		Key      string `json:"private_key"`
		KeyID    string `json:"private_key_id"`
		TokenURL string `json:"token_uri"`
	}
	if json.Unmarshal([]byte(p.Secret), &account) != nil || account.Project == "" || account.Email == "" {
		return nil, errors.New("secret must be the JSON of a service account, with project_id, client_email and private_key")
	}

	if _, isRSA := parsePrivateKey(account.Key).(*rsa.PrivateKey); !isRSA {
		return nil, errors.New("private_key in secret must be an RSA key in PEM")
	}
	if p.From != "" {
		return nil, errors.New("fcm has no from")
	}

	account.TokenURL = cmp.Or(account.TokenURL, "https://oauth2.googleapis.com/token")
	if err := webhook.CheckURL(account.TokenURL); err != nil {
		return nil, fmt.Errorf("token_uri in secret: %w", err)
	}

	base, err := baseURL(p.Url, "https://fcm.googleapis.com")
	if err != nil {
		return nil, err
	}

	return &fcm{
		httpTransport: httpTransport{webhook.NewClient(dial)}, url: base + "/v1/projects/" + url.PathEscape(account.Project) + "/messages:send", lock: make(chan struct{}, 1),
		account: jwt.Config{
			Email: account.Email, PrivateKey: []byte(account.Key), PrivateKeyID: account.KeyID, TokenURL: account.TokenURL,
			Scopes: []string{"https://www.googleapis.com/auth/firebase.messaging"},
		},
	}, nil
}

// parsePrivateKey returns the key in a PEM text, or nil.
func parsePrivateKey(text string) any {
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return nil
	}

	if key, err := x509.ParsePKCS8PrivateKey(block.Bytes); err == nil {
		return key
	}
	if key, err := x509.ParsePKCS1PrivateKey(block.Bytes); err == nil {
		return key
	}
	if key, err := x509.ParseECPrivateKey(block.Bytes); err == nil {
		return key
	}

	return nil
}

// accessToken returns the cached access token, or fetches a new one if the cached token has expired or equals rejected. Concurrent callers
// share one token request and its error.
func (t *fcm) accessToken(ctx context.Context, rejected string) (string, error) {
	t.lock <- struct{}{}
	defer func() { <-t.lock }()

	if t.token.Valid() && t.token.AccessToken != rejected {
		return t.token.AccessToken, nil
	}
	if t.failure != nil && time.Since(t.failedAt) < tokenRetryDelay {
		return "", t.failure
	}

	ctx = context.WithValue(ctx, oauth2.HTTPClient, &http.Client{Transport: t.client, Timeout: tokenTimeout})
	if t.token, t.failure = t.account.TokenSource(ctx).Token(); t.failure != nil {
		t.failedAt = time.Now()
		return "", t.failure
	}
	return t.token.AccessToken, nil
}

// Fits implements Transport. FCM forwards messages for Apple devices to APNs, so they must be within both limits.
func (*fcm) Fits(m *Message) bool {
	return max(len(marshal(fcmPayload(m))), len(apnsPayload(m))) <= maxPushBytes
}

// Send implements Transport.
func (t *fcm) Send(ctx context.Context, m *Message) Result {
	result, token := t.send(ctx, m, "")
	if result.Outcome == Denied && token != "" { // the token may have been revoked before its expiry
		result, _ = t.send(ctx, m, token)
	}
	return result
}

// send makes one request with an access token other than rejected. It also returns the token that it used, or "" if it got none.
func (t *fcm) send(ctx context.Context, m *Message, rejected string) (_ Result, token string) {
	token, err := t.accessToken(ctx, rejected)
	if failure, ok := errors.AsType[*oauth2.RetrieveError](err); ok && !webhook.IsTemporary(failure.Response.StatusCode) {
		return resultf(Denied, "no access token for the service account: status %d %s", failure.Response.StatusCode, failure.Body), ""
	}
	if err != nil {
		return resultf(Retry, "cannot get an access token: %v", err).withScope(ScopeProvider), ""
	}

	body := marshal(object{"message": fcmMessage(m)})
	header := http.Header{"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"}}
	return t.post(ctx, m, t.url, header, body, classifyFCM), token
}

func classifyFCM(resp webhook.Response, result *Result) {
	var body struct {
		Error struct {
			Message string
			Details []struct {
				ErrorCode       string
				FieldViolations []struct{ Field string }
			}
		}
	}

	_ = json.Unmarshal(resp.Body, &body) // if the body has no details, the HTTP status determines the outcome
	result.appendDetail(body.Error.Message)
	if resp.Status == http.StatusNotFound { // unless the details name the token, the project or the URL is wrong
		result.Outcome = Retry
	}

	for _, d := range body.Error.Details {
		badToken := slices.ContainsFunc(d.FieldViolations, func(v struct{ Field string }) bool { return v.Field == "message.token" })
		switch {
		case d.ErrorCode == "UNREGISTERED", badToken && resp.Status == http.StatusBadRequest:
			result.Outcome = Gone
			return
		case d.ErrorCode == "SENDER_ID_MISMATCH": // the token is valid, but for another project
			result.Outcome = Rejected
		case d.ErrorCode == "QUOTA_EXCEEDED": // FCM also has a quota for each device
			result.Scope = ScopeAddress
		case d.ErrorCode == "THIRD_PARTY_AUTH_ERROR": // FCM's APNs credentials are invalid; Android devices are not affected
			result.Outcome = Retry
			result.Scope = ScopeAddress
		}
	}
}
